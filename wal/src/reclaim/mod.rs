//! Background jobs that free disk space: `pack` copies live records into a smaller file, and `unlink`
//! deletes files that are no longer used. The caller chooses the segments, since only it knows what is live.

mod files;
pub(crate) mod pack;
pub(crate) mod unlink;
