//! The steps by which a data directory becomes a member's, and by which a member's shard is opened.
//!
//! | module | purpose |
//! |---|---|
//! | `seeding` | founds or joins a cluster through its seeds |
//! | `member` | joins with an invitation, and checks a member's saved identity |
//! | `founding`, `recovering` | found a cluster on a directory, and cut a survivor off from its old one |
//! | `opening` | recovers the shard, and repairs a member that cannot start |

pub(super) mod founding;
pub(super) mod member;
pub(super) mod opening;
mod recovering;
pub(super) mod seeding;
