"""The parts of test_promises.py. `ways.py` has the columns of its table."""
