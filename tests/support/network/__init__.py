"""Proxies, namespaces and scripted or hostile endpoints."""
