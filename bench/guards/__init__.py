"""The counts and ratios with which ``python -m bench check`` guards the speed of each interface."""
