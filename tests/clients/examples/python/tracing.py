from contextlib import AbstractContextManager

import millpond
from opentelemetry import trace

app = millpond.App()
tracer = trace.get_tracer("shop")


@app.around
def traced(job: millpond.Job[object]) -> AbstractContextManager[object]:
    return tracer.start_as_current_span(f"process {job.task or job.topic}", kind=trace.SpanKind.CONSUMER)
