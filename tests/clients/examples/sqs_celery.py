from celery import Celery

app = Celery("sqs_celery", broker="sqs://")
app.conf.broker_transport_options = {"visibility_timeout": 600}  # longer than the longest task
app.conf.task_acks_late = True  # delete a message after its task has run, not before


@app.task
def greet(name: str) -> None:
    print(f"hello, {name}")


if __name__ == "__main__":
    greet.delay("world")
