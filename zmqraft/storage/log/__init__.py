"""The log, in files or in an application's `LogStore`."""
