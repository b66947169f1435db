"""Orders the items on the command line, and waits for the receipt."""

import sys

from celery import group
from shop import charge, mail_receipt, price

order = group(price.s(item) for item in sys.argv[1:]) | charge.s() | mail_receipt.s()
print(order.delay().get())
