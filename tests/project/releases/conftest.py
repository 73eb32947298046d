"""`record.py` is a script that runs in a checkout of a release."""

collect_ignore = ['record.py']
