# albums.py
import os

import millpond
import psycopg

app = millpond.App()
DATABASE_URL = os.environ["DATABASE_URL"]


def start(photos: list[str]) -> None:
    with psycopg.connect(DATABASE_URL) as db:  # one transaction
        [(batch,)] = db.execute("INSERT INTO batches (missing) VALUES (%s) RETURNING id", [photos])
        resize.send_many((resize.message(batch, photo) for photo in photos), outbox=db)
        close.options(outbox=db, delay=2 * 3600 if photos else 0).send(batch)  # the deadline


@app.task
def resize(batch: int, photo: str) -> None:
    print("resizing", photo)
    with psycopg.connect(DATABASE_URL) as db:
        update = "UPDATE batches SET missing = array_remove(missing, %s) WHERE id = %s RETURNING missing"
        row = db.execute(update, [photo, batch]).fetchone()
    if row and not row[0]:
        close.send_on_ack(batch)


@app.task
def close(batch: int) -> None:
    with psycopg.connect(DATABASE_URL) as db:
        if row := db.execute("DELETE FROM batches WHERE id = %s RETURNING missing", [batch]).fetchone():
            publish.options(outbox=db).send(batch, missing=row[0])


@app.task
def publish(batch: int, missing: list[str]) -> None:
    print("publishing", batch, "without", missing)
