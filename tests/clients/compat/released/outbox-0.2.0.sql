CREATE TABLE "millpond_outbox" (
  id              bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  topic           text NOT NULL CHECK (topic ~ '^[A-Za-z0-9._-]+$' AND octet_length(topic) <= 200),
  payload         bytea NOT NULL CHECK (octet_length(payload) <= 16777216),
  key             text CHECK (octet_length(key) <= 1024),
  headers         jsonb CHECK (jsonb_typeof(headers) = 'object'),
  priority        smallint CHECK (priority BETWEEN 0 AND 9),
  deliver_at      timestamptz CHECK (deliver_at <= created_at + interval '720 hours'),
  idempotency_key text NOT NULL DEFAULT gen_random_uuid()
                  CHECK (octet_length(idempotency_key) BETWEEN 1 AND 200),
  created_at      timestamptz NOT NULL DEFAULT now(),
  error           text CHECK (error <> '')
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000, vacuum_truncate = false);
CREATE INDEX ON "millpond_outbox" (id) WHERE error IS NULL;
