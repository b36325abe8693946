"""The sans-I/O client: leader discovery, requests, retries and subscriptions."""
