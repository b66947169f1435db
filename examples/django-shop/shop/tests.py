from pathlib import Path

from django.test import TestCase
from millpond.django import app
from millpond.testing import Recorder

from .jobs import charge
from .models import Order


class OrderTests(TestCase):
    def test_an_order_is_charged_and_confirmed(self) -> None:
        with Recorder() as recorder:
            id = self.client.post("/orders", {"email": "ada@example.com", "cents": 250}).json()["id"]
            self.assertEqual(recorder.calls(charge), [{"order_id": id, "cents": 250}])
            recorder.run(app)
        self.assertEqual(Order.objects.get(id=id).state, "confirmed")

    def test_an_export_has_its_file_once_it_has_run(self) -> None:
        order = Order.objects.create(email="ada@example.com", cents=250)
        with Recorder() as recorder:
            url = f"/exports/{self.client.post('/exports').json()['id']}"
            self.assertEqual(self.client.get(url).json()["state"], "ready")
            recorder.run(app)
            file = Path(self.client.get(url).json()["file"])
        self.addCleanup(file.unlink)
        self.assertEqual(file.read_text(), f"{order.id},250,placed\n")
