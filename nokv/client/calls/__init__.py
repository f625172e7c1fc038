"""One call of the program: its state, its admission, the time of its attempts, and the keys that it reserves."""
