from django.db import connection, transaction

from shop import Order, orders


def place(order: Order) -> None:
    with transaction.atomic():
        ...  # Save your models here.
        orders.send(order, outbox=connection)
