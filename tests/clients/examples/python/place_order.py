import os

import psycopg

from shop import Order, orders

with psycopg.connect(os.environ["DATABASE_URL"]) as connection, connection.transaction():
    connection.execute("INSERT INTO orders (id, cents) VALUES (%s, %s)", [6, 250])
    orders.send(Order(6, 250), key="customer-7", outbox=connection)
