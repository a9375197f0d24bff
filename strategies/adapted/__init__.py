"""Old import paths, so that pickles of ``serverless(...)`` from versions 0.8 and 0.9 load."""
