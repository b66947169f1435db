//! The oldest release with which this one talks, as a client or as a member of a cluster.

/// That release, as errors name it.
pub const OLDEST_RELEASE: &str = "0.7.0";

/// Returns whether a version such as `0.5.2` is older than [`OLDEST_RELEASE`]. A text of another form is not.
#[must_use]
pub fn is_too_old(version: &str) -> bool {
    major_and_minor(version).is_some_and(|found| Some(found) < major_and_minor(OLDEST_RELEASE))
}

fn major_and_minor(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_as_numbers() {
        for version in ["0.1.0", "0.6.12", "0.6.0-rc.1"] {
            assert!(is_too_old(version), "{version}");
        }
        for version in [OLDEST_RELEASE, "0.10.0", "1.0.0", "", "nightly"] {
            assert!(!is_too_old(version), "{version}");
        }
    }
}
