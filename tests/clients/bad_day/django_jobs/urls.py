from django.http import HttpRequest, JsonResponse
from django.urls import include, path

from .jobs import SAMPLES, tasks, topics


def send(request: HttpRequest) -> JsonResponse:
    form = request.POST.dict()
    if task := tasks.get(form["kind"]):
        arguments = {"number": int(form["number"])}
        return JsonResponse({"offset": task.options(headers=form).send(**arguments).offset, "value": repr(arguments)})
    kind = int(form["kind"])
    value = SAMPLES[kind % len(SAMPLES)][1](int(form["number"]))
    sent = topics[kind].send(value, headers=form, delay=float(form["delay"]) or None)
    return JsonResponse({"offset": sent.offset, "value": repr(value)})


urlpatterns = [path("jobs", send), path("", include("shop.urls"))]
