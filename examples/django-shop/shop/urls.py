from django.urls import path

from . import views

urlpatterns = [
    path("orders", views.place_order),
    path("orders/<int:id>", views.show_order),
    path("signups", views.sign_up),
    path("exports", views.start_export),
    path("exports/<uuid:id>", views.show_export),
]
