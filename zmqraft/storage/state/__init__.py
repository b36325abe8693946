"""State files, which hold the term, the vote and the configuration."""
