//! Sets of offsets.

pub mod mask;
pub mod saved;
pub mod set;
pub mod span;
pub mod table;
