"""The import paths in the pickles that versions 0.8 and 0.9 made of ``serverless(...)``."""
