//! Logic shared by the commands that create, change or delete topics, subscriptions, dead letters and tokens.

pub mod bulk;
pub mod change;
pub mod conditions;
pub mod confirm;
pub mod details;
pub mod doubts;
pub mod existence;
pub mod losses;
pub mod period;
pub mod position;
pub mod replay;
pub mod selected;
pub mod settings;
pub mod topic_file;
