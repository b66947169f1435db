from uuid import UUID

from django import forms
from django.db import connection, transaction
from django.http import HttpRequest, JsonResponse
from django.shortcuts import get_object_or_404
from django.views.decorators.http import require_GET, require_POST
from millpond import SendError, Unavailable

from .jobs import charge, export_orders, welcome
from .models import Order

OrderForm = forms.modelform_factory(Order, fields=["email", "cents"])


class SignupForm(forms.Form):
    email = forms.EmailField()


@require_POST
def place_order(request: HttpRequest) -> JsonResponse:
    form = OrderForm(request.POST)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    # The order and its job commit together, even while the broker is down.
    with transaction.atomic():
        order = form.save()
        charge.options(outbox=connection).send(order.id, order.cents)
    return JsonResponse({"id": order.id}, status=201)


@require_GET
def show_order(request: HttpRequest, id: int) -> JsonResponse:
    return JsonResponse(get_object_or_404(Order.objects.values("id", "cents", "state"), id=id))


@require_POST
def sign_up(request: HttpRequest) -> JsonResponse:
    form = SignupForm(request.POST)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    email = form.cleaned_data["email"]
    try:
        # A direct send waits out a restart of the broker. The key limits the rate of mail to one address.
        welcome.options(key=email).send(email)
    except SendError:
        return JsonResponse({"error": "please try again later"}, status=503)
    return JsonResponse({}, status=202)


@require_POST
def start_export(request: HttpRequest) -> JsonResponse:
    try:
        return JsonResponse({"id": export_orders.send().id}, status=202)
    except SendError:
        return JsonResponse({"error": "please try again later"}, status=503)


@require_GET
def show_export(request: HttpRequest, id: UUID) -> JsonResponse:
    job = export_orders.handle(str(id))
    try:
        status = job.status()
        file = str(job.result(timeout=5)) if status.state == "succeeded" else None
    except Unavailable:
        return JsonResponse({"error": "please try again later"}, status=503)
    if status.state in ("unknown", "forgotten"):
        return JsonResponse({"error": "no such export"}, status=404)
    return JsonResponse({"state": status.state, "progress": status.progress, "file": file})
