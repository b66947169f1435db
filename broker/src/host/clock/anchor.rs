//! The anchor ties broker time to the machine's boot clock and wall clock. It is saved in the file `clock`.
//!
//! ```text
//!  0 magic "MPCLOCK1" [8] |  8 boot id [16] | 24 broker time u64 | 32 boottime u64 | 40 crc32 of 0..40
//! 44 wall clock u64       | 52 crc32 of 44..52 | 56
//! ```
//!
//! Version 0.1.0 wrote only the first 44 bytes. For such a file, the broker time is used as the wall clock reading.

use super::BOOT_ID_UNKNOWN;

/// Operators filter logs by this name, so it does not follow the module's path.
const LOG_TARGET: &str = "millpond_broker::internal::clock::anchor";

/// Readings taken at the same moment, in microseconds.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) struct Anchor {
    pub boot_id: [u8; 16],
    pub stamp_us: u64,
    pub boottime_us: u64,
    pub wall_us: u64,
}

impl Anchor {
    pub fn encode(&self) -> [u8; ANCHOR_BYTES] {
        let mut out = [0; ANCHOR_BYTES];
        out[..8].copy_from_slice(&MAGIC);
        out[8..24].copy_from_slice(&self.boot_id);
        out[24..32].copy_from_slice(&self.stamp_us.to_le_bytes());
        out[32..40].copy_from_slice(&self.boottime_us.to_le_bytes());
        out[44..52].copy_from_slice(&self.wall_us.to_le_bytes());
        for (start, end) in [(0, 40), (44, 52)] {
            let crc = crc32fast::hash(&out[start..end]);
            out[end..end + 4].copy_from_slice(&crc.to_le_bytes());
        }
        out
    }

    /// Returns `None` for corrupt bytes, which the caller treats like a reboot.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (base, extension) = bytes.split_at_checked(BASE_BYTES)?;
        let (magic, rest) = verified(base)?.split_first_chunk::<8>()?;
        let (boot_id, rest) = rest.split_first_chunk::<16>()?;
        let (stamp_us, boottime_us) = rest.split_first_chunk::<8>()?;
        let wall_us = match extension {
            [] => *stamp_us,
            _ => verified(extension)?.try_into().ok()?,
        };
        (*magic == MAGIC).then_some(Self {
            boot_id: *boot_id,
            stamp_us: u64::from_le_bytes(*stamp_us),
            boottime_us: u64::from_le_bytes(boottime_us.try_into().ok()?),
            wall_us: u64::from_le_bytes(wall_us),
        })
    }

    pub fn is_of_boot(&self, boot_id: [u8; 16]) -> bool {
        self.boot_id == boot_id && boot_id != BOOT_ID_UNKNOWN
    }

    /// Returns the time that has passed since this anchor, given the current readings of both clocks.
    ///
    /// When the clocks disagree, one of them has jumped. A clock that went back is certainly wrong, so the other one
    /// counts. If both advanced there is no telling which is wrong, and the shorter interval counts: a delay that ends
    /// late can be corrected, while one that ends early cannot.
    pub fn elapsed_us(&self, boottime_us: u64, wall_us: u64) -> u64 {
        let by_wall = wall_us.saturating_sub(self.wall_us);
        let wall_went_back = self.wall_us.saturating_sub(wall_us) > TOLERANCE_US;
        match boottime_us.checked_sub(self.boottime_us) {
            Some(by_boot) if wall_went_back || by_boot.saturating_sub(by_wall) <= TOLERANCE_US => {
                by_boot
            }
            _ => by_wall,
        }
    }

    /// Logs a warning if [`Self::elapsed_us`] overrules the boot clock.
    pub fn log_jump(&self, boottime_us: u64, wall_us: u64) {
        let by_boot = i128::from(boottime_us) - i128::from(self.boottime_us);
        let counted = i128::from(self.elapsed_us(boottime_us, wall_us));
        if by_boot != counted {
            tracing::warn!(
                target: LOG_TARGET,
                "CLOCK_BOOTTIME moved by {} s while the wall clock moved by {} s; the wall clock's interval is used",
                by_boot / 1_000_000,
                counted / 1_000_000,
            );
        }
    }
}

/// Returns the bytes before a trailing CRC-32, if it matches them.
fn verified(bytes: &[u8]) -> Option<&[u8]> {
    let (body, crc) = bytes.split_last_chunk::<4>()?;
    (crc32fast::hash(body) == u32::from_le_bytes(*crc)).then_some(body)
}

/// Length of a saved anchor.
pub const ANCHOR_BYTES: usize = 56;
const BASE_BYTES: usize = 44;
const MAGIC: [u8; 8] = *b"MPCLOCK1";
/// The largest disagreement between the clocks that is not a jump. It covers a leap second.
const TOLERANCE_US: u64 = 2_000_000;
