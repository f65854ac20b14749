"""What tests/run.py and tests/all.py are made of."""
