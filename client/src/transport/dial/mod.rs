//! Finds a broker's addresses and picks one that responds. Independent of QUIC.

mod name_servers;
mod race;
mod resolver;

pub use race::race;
pub use resolver::Resolver;
