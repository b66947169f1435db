"""Empty jobs for Millpond's Python worker, with one topic on each of the brokers in SERVER_URLS."""

import os

import millpond

first, *others = os.environ["SERVER_URLS"].split()
clusters = {f"c{number}": millpond.ClusterSettings(api=url) for number, url in enumerate(others)}
app = millpond.App(first, clusters=clusters, concurrency=int(os.environ["CONCURRENCY"]))

for kind, cluster in enumerate(["default", *clusters]):
    app.topic(f"jobs-{kind}", dict, cluster=cluster).handler("run")(lambda job: None)
