//! Read-only queries: views, listings, searches, statistics and previews.

mod current;
mod impact;
mod stats;
mod status;
mod stored;
mod view;

use super::*;
