"""Logs, backups, faulty file systems and crashes."""
