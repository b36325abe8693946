"""Runs applications with replicated objects on simulated peers. Being ported to transactions."""

from __future__ import annotations

from typing import Any

Applications = Any
random_update: Any = None
