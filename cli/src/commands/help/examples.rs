//! The examples in `--help` and the man pages. Those of `serve`, `send` and `receive` are next to
//! their options. The tests of the parent module parse all of them.

/// Returns the "Examples" section of the command at `path`, if it is listed here.
pub fn render(path: &str) -> Option<String> {
    let (_, lines) = ALL.iter().find(|(name, _)| *name == path)?;
    Some(format!("Examples:\n  {}", lines.join("\n  ")))
}

/// Shell lines by command. With its indentation, a line must fit 80 columns.
#[rustfmt::skip]
pub const ALL: &[(&str, &[&str])] = &[
    ("", &[
        "# Start a broker, then send a message and receive it",
        "millpond serve &",
        "millpond topic create orders",
        "millpond subscription create orders billing",
        "millpond send orders 'order 1'",
        "millpond receive orders billing --limit 1",
    ]),
    ("schedule", &[
        "millpond schedule create report jobs --cron '0 9 * * 1-5' 'daily report'",
        "millpond schedule list",
    ]),
    ("schedule create", &[
        "# At 09:00 in Berlin on weekdays",
        "millpond schedule create report jobs --cron '0 9 * * 1-5' --tz Europe/Berlin",
        "# Every five minutes, unless the last message is unfinished",
        "millpond schedule create sync jobs --every 5m --overlap skip 'sync users'",
    ]),
    ("schedule list", &["millpond schedule list", "millpond schedule list jobs --output json"]),
    ("schedule show", &["millpond schedule show report"]),
    ("schedule update", &[
        "millpond schedule update report --cron '30 8 * * 1-5'",
        "millpond schedule update report --payload-file report.json",
    ]),
    ("schedule pause", &["millpond schedule pause report"]),
    ("schedule resume", &["millpond schedule resume report"]),
    ("schedule run-now", &["millpond schedule run-now report"]),
    ("schedule delete", &["millpond schedule delete report --if-exists --yes"]),
    ("message", &[
        "millpond message list orders billing --state retrying",
        "millpond message explain orders billing 42",
        "millpond message run-now orders billing --all",
    ]),
    ("message list", &[
        "# The first 20 retries whose last failure had code 503",
        "millpond message list orders billing --code 503 -n 20",
        "# The topic's delayed messages for one customer",
        "millpond message list reminders --filter customer=7",
    ]),
    ("message cancel", &[
        "# Cancel a delayed message for all queue subscriptions",
        "millpond message cancel reminders --offset 42",
        "# Stop a message that a worker holds",
        "millpond message cancel orders billing --offset 42 --running",
        "# Count the messages of one tenant that would be skipped",
        "millpond message cancel orders billing --all --filter tenant=acme --dry-run",
    ]),
    ("message find", &[
        "# What happened to order 4711, in every topic?",
        "millpond message find --key order-4711",
        "# The newest message of one topic that mentions an address",
        "millpond message find orders --search ada@example.com -n 1",
    ]),
    ("message run-again", &[
        "millpond message run-again orders billing --offset 42",
    ]),
    ("message reschedule", &[
        "millpond message reschedule reminders --offset 42,43 --delay 2h",
        "millpond message reschedule orders billing --all --code 429 --delay 30m",
    ]),
    ("message run-now", &[
        "# The outage is over: retry everything, at 200 per second",
        "millpond message run-now orders billing --all --state retrying --rate 200/s",
    ]),
    ("message dead-letter", &[
        "millpond message dead-letter orders billing --offset 42",
    ]),
    ("job", &["millpond job list", "millpond job cancel 3"]),
    ("job list", &["millpond job list", "millpond job list orders billing"]),
    ("job show", &["millpond job show 3"]),
    ("job wait", &["millpond job wait 3"]),
    ("job cancel", &["millpond job cancel 3"]),
    ("message finished", &[
        "millpond message finished orders billing -n 20",
        "# See which messages were cancelled, and by which token",
        "millpond message finished orders billing --outcome cancelled",
    ]),
    ("message explain", &[
        "millpond message explain orders billing 42",
        "# Print only the codes of the reasons",
        "millpond message explain orders billing 42 -o json | jq '.reasons[].code'",
    ]),
    ("topic", &[
        "millpond topic create orders",
        "millpond topic list",
    ]),
    ("topic create", &[
        "millpond topic create orders",
        "# In a script that may run twice",
        "millpond topic create orders --if-not-exists",
        "# Keep finished messages for a week, so that they can be replayed",
        "millpond topic create events --retention 7d",
        "# Drop the oldest messages instead of refusing new ones",
        "millpond topic create readings --max-bytes 1GiB --on-limit drop",
    ]),
    ("topic list", &[
        "millpond topic list",
        "# Print only the names",
        "millpond topic list -o json | jq -r '.[].name'",
    ]),
    ("topic show", &["millpond topic show orders"]),
    ("topic update", &[
        "millpond topic update orders --retention 24h",
        "# Remove the size limit",
        "millpond topic update orders --max-bytes none",
    ]),
    ("topic purge", &[
        "# See how many messages would be lost, then remove them",
        "millpond topic purge orders --dry-run",
        "millpond topic purge orders",
        "# Skip the confirmation prompt",
        "millpond topic purge orders --yes",
    ]),
    ("topic delete", &[
        "millpond topic delete orders",
        "# Delete it even if its subscriptions still have dead letters",
        "millpond topic delete orders --force",
    ]),
    ("subscription", &[
        "millpond subscription create orders billing",
        "millpond subscription list orders",
    ]),
    ("subscription create", &[
        "# Try each message up to five times",
        "millpond subscription create orders billing --max-attempts 5",
        "# Retry after 1 second, 10 seconds, and then every 5 minutes",
        "millpond subscription create orders mail --backoff-list 1s,10s,5m",
        "# Read new messages only, in order",
        "millpond subscription create orders audit --mode stream --from latest",
        "# Keep each key in order, through retries",
        "millpond subscription create orders ledger --order key",
        "# Give no key more than 10 workers",
        "millpond subscription create orders export --max-in-flight-per-key 10",
        "# Take only the messages with the header region=eu",
        "millpond subscription create orders eu --filter region=eu",
    ]),
    ("subscription list", &["millpond subscription list orders"]),
    ("subscription show", &[
        "millpond subscription show orders/billing",
        "# Print the number of unfinished messages",
        "millpond subscription show orders billing -o json | jq .backlog",
    ]),
    ("subscription keys", &[
        "millpond subscription keys orders ledger -n 20",
        "# The keys that wait for a retry or a dead letter",
        "millpond subscription keys orders ledger --blocked",
    ]),
    ("subscription update", &[
        "# Give each attempt half an hour",
        "millpond subscription update orders billing --processing-timeout 30m",
        "# Turn fair sharing off",
        "millpond subscription update orders billing --no-fair",
    ]),
    ("subscription pause", &["millpond subscription pause orders billing"]),
    ("subscription resume", &["millpond subscription resume orders billing"]),
    ("subscription seek", &[
        "# Replay the last ten minutes, as far as the topic retains them",
        "millpond subscription seek orders billing '10m ago'",
        "# Count the messages that a skip to the end would lose",
        "millpond subscription seek orders/billing latest --dry-run",
    ]),
    ("subscription delete", &["millpond subscription delete orders billing"]),
    ("dead-letters", &[
        "millpond dead-letters list orders billing",
        "millpond dead-letters redrive orders billing --all",
    ]),
    ("dead-letters list", &[
        "# List the 20 oldest",
        "millpond dead-letters list orders billing --limit 20",
        "# List those of the last hour",
        "millpond dead-letters list orders/billing --from '1h ago'",
    ]),
    ("dead-letters groups", &[
        "millpond dead-letters groups orders billing",
        "millpond dead-letters groups orders billing --filter region=eu",
    ]),
    ("dead-letters export", &[
        "millpond dead-letters export orders billing --code 422 > dead.jsonl",
    ]),
    ("dead-letters resend", &[
        "millpond dead-letters resend orders billing 7 --payload 'order 1' -H fixed=1",
        "# Send back an export after editing it",
        "millpond dead-letters resend orders billing --export dead.jsonl",
    ]),
    ("dead-letters show", &[
        "# Show the dead letter at offset 0 with its failure history",
        "millpond dead-letters show orders billing 0",
    ]),
    ("dead-letters redrive", &[
        "# Retry all of them and wait until they are back in the subscription",
        "millpond dead-letters redrive orders billing --all --wait",
        "# Retry at most 500, at 10 per second",
        "millpond dead-letters redrive orders billing --limit 500 --rate 10/s",
        "# Retry only those that timed out",
        "millpond dead-letters redrive orders billing --error-contains 'timed out'",
    ]),
    ("dead-letters jobs", &[
        "millpond dead-letters jobs",
        "millpond dead-letters jobs orders billing",
    ]),
    ("dead-letters cancel", &[
        "# Stop redrive job 3",
        "millpond dead-letters cancel 3",
    ]),
    ("dead-letters purge", &[
        "millpond dead-letters purge orders billing --reason expired",
        "millpond dead-letters purge orders billing --offset 0,1 --dry-run",
        "millpond dead-letters purge orders billing --all",
    ]),
    ("peek", &[
        "# Show the ten oldest messages, then the five newest",
        "millpond peek orders",
        "millpond peek orders --last 5",
        "# Print new messages as they arrive",
        "millpond peek orders --last 0 --follow",
        "# Print 100 messages from offset 2000 as JSON",
        "millpond peek orders --from 2000 -n 100 -o json",
    ]),
    ("token", &[
        "millpond token new billing-service",
        "millpond token list",
    ]),
    ("token new", &[
        "# The token is printed only once, so save it",
        "millpond token new billing-service > billing.token",
        "# Publish to one topic only, 100 messages a second",
        "millpond token new shop --allow publish:orders --publish-rate 100",
        "millpond token new worker --allow consume:orders --expires-in 90d",
    ]),
    ("token list", &["millpond token list"]),
    ("token sqs", &["millpond token sqs --token-file billing.token"]),
    ("token revoke", &["millpond token revoke billing-service"]),
    ("stats", &[
        "millpond stats",
        "# One subscription, over the last day",
        "millpond stats orders billing --span day",
    ]),
    ("status", &[
        "millpond status",
        "# Redraw the screen every second",
        "millpond status --watch --interval 1s",
        "# Query a broker on another machine",
        "millpond status -s millpond://queue.example:7400 --ca ca.pem",
    ]),
    ("doctor", &[
        "millpond doctor -s millpond://a.example,b.example --ca ca.pem",
        "# List the codes of the findings",
        "millpond doctor -o json | jq -r '.findings[].code'",
    ]),
    ("cluster", &[
        "# Try three brokers on this machine",
        "millpond cluster dev",
        "# Found a cluster, start its first member, and invite the second",
        "millpond cluster init --data d1",
        "millpond serve --data d1 &",
        "millpond cluster invite --data d1",
    ]),
    ("cluster init", &[
        "# On this machine only",
        "millpond cluster init --data d1",
        "# For clients and members on other machines",
        "millpond cluster init --advertise a.example --peer-advertise a.example",
    ]),
    ("cluster invite", &[
        "# Save the token for `millpond serve --join`",
        "millpond cluster invite > join.token",
    ]),
    ("cluster status", &[
        "millpond cluster status -s millpond://a.example,b.example --ca ca.pem",
        "# Print the leader's address",
        "millpond cluster status -o json | jq -r .leader",
    ]),
    ("cluster transfer", &[
        "millpond cluster transfer",
        "millpond cluster transfer b.example:7400",
    ]),
    ("cluster remove", &[
        "# Check that a majority would remain, then remove the member",
        "millpond cluster remove c.example:7400 --dry-run",
        "millpond cluster remove c.example:7400",
    ]),
    ("cluster upgrade", &["millpond cluster upgrade"]),
    ("cluster recover", &["millpond cluster recover --data /var/lib/millpond --accept-loss"]),
    ("cluster dev", &[
        "millpond cluster dev",
        "# Keep the data for the next run, and use ports 9400, 9410 and 9420",
        "millpond cluster dev --data ./dev-cluster --port 9400",
    ]),
    ("demo", &[
        "millpond demo",
        "# Three brokers, with the console on a fixed port",
        "millpond demo --cluster --port 9400",
    ]),
    ("export", &[
        "millpond export > topics.toml",
        "millpond export orders emails",
    ]),
    ("apply", &[
        "# See what would change, then change it",
        "millpond apply -f topics.toml --dry-run",
        "millpond apply -f topics.toml",
        "# Also delete what the file omits",
        "millpond apply -f topics.toml --prune",
    ]),
    ("bench", &[
        "millpond bench",
        "# Only a light load, for a broker that is in use",
        "millpond bench --only latency --rate 100 --duration 30s",
    ]),
    ("chaos", &[
        "millpond chaos",
        "millpond chaos --duration 5m --faults kill-leader,isolate-leader",
        "# Repeat the faults of an earlier run",
        "millpond chaos --seed 7 --rounds 8",
    ]),
    ("backup", &[
        "millpond backup create --to s3://backups/queue",
        "millpond backup restore --from s3://backups/queue --data ./restored",
    ]),
    ("backup create", &[
        "millpond backup create --to file:///mnt/backups/queue",
        "# Any S3-compatible store, with credentials in the usual variables",
        "export AWS_ENDPOINT_URL=https://s3.example.com",
        "millpond backup create --to s3://backups/queue",
    ]),
    ("backup list", &["millpond backup list --from s3://backups/queue -n 10"]),
    ("backup verify", &["millpond backup verify --from s3://backups/queue"]),
    ("backup prune", &[
        "# Keep every moment of the last week restorable",
        "millpond backup prune --from s3://backups/queue --keep 7d",
    ]),
    ("backup restore", &[
        "millpond backup restore --from s3://backups/queue --data ./restored",
        "millpond backup restore --from file:///b --data ./earlier --at '10m ago'",
    ]),
    ("outbox", &[
        "export MILLPOND_DATABASE_URL=postgres://shop@db.example.com/shop",
        "millpond outbox schema | psql $MILLPOND_DATABASE_URL",
        "millpond outbox relay",
    ]),
    ("outbox schema", &["millpond outbox schema --table shop.outbox > outbox.sql"]),
    ("outbox relay", &[
        "millpond outbox relay --database-url-file db.url --http 127.0.0.1:8081",
        "# Publish the rows that are waiting, and exit",
        "millpond outbox relay --database-url-file db.url --once",
    ]),
    ("outbox status", &["millpond outbox status --database-url-file db.url"]),
    ("outbox retry", &["millpond outbox retry --database-url-file db.url --all"]),
    ("outbox discard", &["millpond outbox discard --database-url-file db.url --id 7,9"]),
    ("log", &["millpond log verify ./millpond-data"]),
    ("log verify", &["millpond log verify ./millpond-data"]),
    ("log dump", &["millpond log dump ./millpond-data --from 100 --limit 20"]),
    ("log salvage", &[
        "# Show what would be lost, then accept the loss",
        "millpond log salvage ./millpond-data",
        "millpond log salvage ./millpond-data --accept-loss",
    ]),
    ("completions", &[
        "millpond completions bash > /etc/bash_completion.d/millpond",
        "# For zsh, choose a directory that is in $fpath",
        "millpond completions zsh > ~/.zfunc/_millpond",
        "millpond completions fish > ~/.config/fish/completions/millpond.fish",
    ]),
    ("man", &[
        "# Install a page for every command",
        "millpond man ~/.local/share/man/man1",
        "# Read the main page without installing it",
        "millpond man | man -l -",
    ]),
];
