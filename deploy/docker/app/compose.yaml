# One broker, a web application and its worker. See deploy/README.md.
name: shop

x-app: &app
  build:
    context: ../../..
    dockerfile: deploy/docker/app/Dockerfile
  environment:
    MILLPOND_URL: http://${TOKEN}@broker:7480
  depends_on:
    broker:
      condition: service_healthy
  restart: unless-stopped

services:
  broker:
    build:
      context: ../../..
      dockerfile: deploy/docker/Dockerfile
    environment:
      MILLPOND_BROKER_ADMIN_TOKEN: ${TOKEN:?put a token into .env, as deploy/README.md shows}
      # Only this machine and these containers can reach the port.
      MILLPOND_BROKER_API_TLS: "off"
    ports: ["127.0.0.1:7480:7480"]
    volumes: ["data:/var/lib/millpond"]
    restart: unless-stopped
    stop_grace_period: 45s
    mem_limit: 512m

  web:
    <<: *app
    command: [python, shop.py]
    init: true
    ports: ["127.0.0.1:8000:8000"]

  worker:
    <<: *app
    command: [python, -m, millpond, work, "shop:app"]
    init: true
    # A worker needs up to 40 s to finish or hand back its jobs, and to run its shutdown hooks.
    stop_grace_period: 45s

volumes:
  data:
