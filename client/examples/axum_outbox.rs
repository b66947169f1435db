//! An axum service that sends a job in a PostgreSQL transaction. The job runs if and only if the order is committed, and
//! orders are accepted while the broker is down.
//!
//! With a broker running:
//!
//! ```text
//! export MILLPOND_DATABASE_URL=postgres://shop@localhost/shop
//! millpond outbox schema | psql "$MILLPOND_DATABASE_URL"
//! millpond outbox relay &
//! cargo run -p millpond-client --example axum_outbox -- 127.0.0.1:3000 &
//! curl -X POST 127.0.0.1:3000/orders/teapot    # 201, and the receipt is sent
//! curl -X POST 127.0.0.1:3000/orders/teapot    # 409, because there was only one; no receipt
//! ```

use anyhow::Context;
use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::post;
use millpond_client::{Client, HandlerError, NewJob, OutageResultExt, Task, TaskJob, Tasks};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio_postgres::{NoTls, Transaction};

const TABLES: &str = "
    CREATE TABLE IF NOT EXISTS orders (id bigserial PRIMARY KEY, item text NOT NULL);
    CREATE TABLE IF NOT EXISTS stock (item text PRIMARY KEY, count integer NOT NULL);
    INSERT INTO stock VALUES ('teapot', 1), ('cup', 100) ON CONFLICT DO NOTHING";

#[derive(Serialize, Deserialize)]
struct SendReceipt {
    order: i64,
}

impl Task for SendReceipt {
    const NAME: &str = "send_receipt";
    type Output = ();
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let address = std::env::args().nth(1);
    let address = address.context("usage: axum_outbox ADDRESS")?;
    let url = std::env::var("MILLPOND_DATABASE_URL").context("set MILLPOND_DATABASE_URL")?;
    let database = Database(url.parse()?);
    database.connect().await?.batch_execute(TABLES).await?;

    // The worker could also be a program of its own. It creates the queue, which the relay does not do.
    let client = Client::from_env().await?;
    let tasks = Tasks::new(database.clone()).handle(send_receipt);
    let worker = client.task_worker(tasks).start().await?;

    let routes = Router::new().route("/orders/{item}", post(post_order));
    let listener = TcpListener::bind(&address).await?;
    eprintln!("listening on {address}");
    let server = axum::serve(listener, routes.with_state(database));
    let server = server.with_graceful_shutdown(ctrl_c());
    tokio::try_join!(async { anyhow::Ok(server.await?) }, async {
        Ok(worker.run_until(ctrl_c()).await?)
    })?;
    client.close().await?;
    Ok(())
}

async fn post_order(
    State(database): State<Database>,
    Path(item): Path<String>,
) -> (StatusCode, String) {
    match place_order(&database, &item).await {
        Ok(Some(order)) => (StatusCode::CREATED, format!("{order}\n")),
        Ok(None) => (StatusCode::CONFLICT, "sold out\n".to_owned()),
        Err(error) => {
            eprintln!("cannot place an order: {error:#}");
            (StatusCode::INTERNAL_SERVER_ERROR, String::new())
        }
    }
}

/// Returns the number of the new order, or `None` if the item is sold out.
async fn place_order(database: &Database, item: &str) -> anyhow::Result<Option<i64>> {
    let mut connection = database.connect().await?;
    let transaction = connection.transaction().await?;
    let insert = "INSERT INTO orders (item) VALUES ($1) RETURNING id";
    let order = transaction.query_one(insert, &[&item]).await?.get(0);
    send_in(&transaction, NewJob::new(&SendReceipt { order })).await?;

    let take = "UPDATE stock SET count = count - 1 WHERE item = $1 AND count > 0";
    if transaction.execute(take, &[&item]).await? == 0 {
        transaction.rollback().await?; // This also takes back the job.
        return Ok(None);
    }
    transaction.commit().await?;
    Ok(Some(order))
}

/// Adds a job of any task to the outbox table.
async fn send_in<T: Task>(transaction: &Transaction<'_>, job: NewJob<T>) -> anyhow::Result<()> {
    let row = job.into_outbox_row()?;
    transaction
        .execute(
            "INSERT INTO millpond_outbox (topic, payload, key, headers, idempotency_key)
             VALUES ($1, $2, $3, $4::text::jsonb, $5)",
            &[&row.topic, &row.payload, &row.key, &row.headers, &row.idempotency_key],
        )
        .await?;
    Ok(())
}

/// The order is committed before its job is published, so the handler always finds it.
async fn send_receipt(job: TaskJob<SendReceipt>, database: Database) -> Result<(), HandlerError> {
    let order = job.args.order;
    let connection = database.connect().await.outage()?;
    let select = "SELECT item FROM orders WHERE id = $1";
    let item: String = connection.query_one(select, &[&order]).await?.get(0);
    eprintln!("sent the receipt for order {order}: {item}");
    Ok(())
}

/// Stands in for a pool of connections.
#[derive(Clone)]
struct Database(tokio_postgres::Config);

impl Database {
    async fn connect(&self) -> Result<tokio_postgres::Client, tokio_postgres::Error> {
        let (client, connection) = self.0.connect(NoTls).await?;
        tokio::spawn(connection);
        Ok(client)
    }
}

async fn ctrl_c() {
    if let Err(error) = tokio::signal::ctrl_c().await {
        eprintln!("cannot wait for Ctrl-C: {error}");
    }
}
