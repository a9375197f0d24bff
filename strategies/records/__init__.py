"""The records of a run: its checkpoint, its folder, its log and its verdict."""
