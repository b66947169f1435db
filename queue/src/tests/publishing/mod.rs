//! Publishing: producers, keys, IDs, limits, schedules, and acks that publish.

mod ack_and_publish;
mod claims;
mod ids;
mod limits;
mod outbox_rows;
mod publish;
mod schedules;
mod send_ids;
mod waiting_acks;

use super::*;
