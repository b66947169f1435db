//! Keeps the conversion of large bodies from stalling the runtime.
//!
//! On a small machine the runtime has one worker. A few bodies of 16 MiB in a row would keep every other client waiting
//! for hundreds of milliseconds.

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Mutex;

/// The maximum size that is converted on the worker. It takes about a millisecond.
const INLINE_BYTES_MAX: usize = 256 << 10;

/// Runs `convert`, whose input has `bytes`. If that is large, another thread takes over the worker's tasks meanwhile.
pub(crate) async fn convert<T>(bytes: usize, convert: impl FnOnce() -> T) -> T {
    /// One conversion at a time, which limits the threads and the memory for intermediate values.
    static TURN: Mutex<()> = Mutex::const_new(());
    if bytes <= INLINE_BYTES_MAX || Handle::current().runtime_flavor() != RuntimeFlavor::MultiThread
    {
        return convert();
    }
    let _turn = TURN.lock().await;
    tokio::task::block_in_place(convert)
}
