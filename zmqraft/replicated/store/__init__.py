"""The replicated store: encoded records, which every local copy holds without any application code."""
