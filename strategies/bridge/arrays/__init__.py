"""The arrays that a strategy gets: means on demand, and sealed ones in the replies."""
