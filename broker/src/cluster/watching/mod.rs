//! The checks that every member runs on itself and on the others, with or without a leader.
//!
//! | module | purpose |
//! |---|---|
//! | `monitor` | publishes routing and health, and purges the log |
//! | `observer` | collects the facts about this member's health |
//! | `survey` | exchanges progress, lineages, clocks and health reports between all members |
//! | `reports` | makes this member's health report |
//! | `guard` | keeps old copies and clones out, and stops a member whose history differs from a majority's |
//! | `progress` | remembers how far each member's log reaches, to recognize an old copy of one |
//! | `addresses` | keeps the other members' addresses known, whatever the name servers do |

pub mod addresses;
pub mod guard;
pub mod monitor;
mod observer;
pub mod progress;
pub mod reports;
pub mod survey;
