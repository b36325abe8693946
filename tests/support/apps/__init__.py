"""Applications, state machines and value classes that the tests run or check."""
