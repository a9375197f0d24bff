"""Eight sites with digits, of which the first alone has one class and may be slow."""
