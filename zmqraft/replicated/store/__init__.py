"""The replicated store: encoded records, which every replica holds without any application code."""
