//! Finds the memory limit of this process's control group, and fits the default memory budget under it.
//!
//! The limit is the smallest one set on the process's cgroup or on any ancestor, in cgroup v2 or v1. It is read once.
//! Files that are missing or unreadable count as no limit.

use std::fs::read_to_string;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use millpond_parse::size::format_exact;

use super::MEMORY_BYTES_MIN;

/// Returns the memory limit in bytes, if there is one.
pub(super) fn memory_limit() -> Option<u64> {
    static LIMIT: LazyLock<Option<u64>> = LazyLock::new(|| read_limit(Path::new("/")));
    *LIMIT
}

/// Returns the smaller of the cgroup's limit and the machine's memory, which is all that limits a small virtual machine.
pub(super) fn usable_memory() -> Option<u64> {
    static MACHINE: LazyLock<Option<u64>> = LazyLock::new(|| {
        let text = read_to_string("/proc/meminfo").ok()?;
        let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
        let kib: u64 = total.trim().strip_suffix(" kB")?.parse().ok()?;
        kib.checked_mul(1024)
    });
    memory_limit().into_iter().chain(*MACHINE).min()
}

/// Returns the default budget: at most three quarters of the limit, and never less than the smallest budget.
///
/// The last quarter is for memory that the cgroup counts and the budget does not: page cache and socket buffers.
pub(super) fn default_budget(limit: Option<u64>) -> u64 {
    limit.map_or(BUDGET_BYTES_DEFAULT, |limit| {
        let whole_mib = (limit / 4 * 3) >> 20 << 20;
        whole_mib.clamp(MEMORY_BYTES_MIN, BUDGET_BYTES_DEFAULT)
    })
}

/// Returns a warning if `budget` does not fit under `limit`.
pub(super) fn warning(budget: u64, limit: u64) -> Option<String> {
    let limit_text = format_exact(limit);
    if limit <= MEMORY_BYTES_MIN {
        Some(format!(
            "the cgroup memory limit of {limit_text} is too low for the smallest memory budget, {}, \
             so the kernel may kill the broker under load: raise the limit to at least {}",
            format_exact(MEMORY_BYTES_MIN),
            format_exact(MEMORY_BYTES_MIN / 3 * 4),
        ))
    } else if limit <= budget {
        Some(format!(
            "`memory.budget_bytes` is {}, which does not fit under the cgroup memory limit of {limit_text}, \
             so the kernel may kill the broker under load: lower the budget or raise the limit",
            format_exact(budget),
        ))
    } else {
        None
    }
}

/// Reads the limit from the `proc` and cgroup file systems under `root`.
fn read_limit(root: &Path) -> Option<u64> {
    let read = |path: &str| std::fs::read(root.join(path)).ok();
    let memberships = read("proc/self/cgroup")?;
    let mounts = read("proc/self/mountinfo")?;
    let memberships = String::from_utf8_lossy(&memberships);
    let mounts = String::from_utf8_lossy(&mounts);
    let limit_in = |mount: Mount<'_>| {
        let own = mount.own_cgroup(&memberships)?;
        let top = root.join(mount.point.trim_start_matches('/'));
        let limits = own.ancestors().flat_map(|path| limits_of(&top.join(path)));
        limits.min()
    };
    let limits = mounts.lines().filter_map(Mount::parse).filter_map(limit_in);
    limits.min().filter(|&limit| limit < UNLIMITED_BYTES_MIN)
}

/// Returns the limits set in one cgroup's directory.
fn limits_of(directory: &Path) -> Vec<u64> {
    let read = |name| read_to_string(directory.join(name)).unwrap_or_default();
    // Above `memory.high` the kernel throttles the process, which for a broker is as bad as the hard limit.
    let files = ["memory.max", "memory.high", "memory.limit_in_bytes"].map(read);
    // In v1 this value includes ancestors that a container cannot see.
    let stat = read("memory.stat");
    let inherited = stat.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit "));
    let texts = files.iter().map(String::as_str).chain(inherited);
    texts.filter_map(|text| text.trim().parse().ok()).collect()
}

/// A mounted cgroup hierarchy that can hold memory limits.
struct Mount<'a> {
    is_v2: bool,
    /// The cgroup that appears at the mount point.
    root: &'a str,
    point: &'a str,
}

impl<'a> Mount<'a> {
    /// Parses a line of `mountinfo`: `ID PARENT DEVICE ROOT POINT OPTIONS... - TYPE SOURCE OPTIONS`.
    fn parse(line: &'a str) -> Option<Self> {
        let (mount, file_system) = line.split_once(" - ")?;
        let is_v2 = match file_system.split(' ').collect::<Vec<_>>()[..] {
            ["cgroup2", ..] => true,
            ["cgroup", _, options] if lists_memory(options) => false,
            _ => return None,
        };
        let mut fields = mount.split(' ').skip(3);
        Some(Self { is_v2, root: fields.next()?, point: fields.next()? })
    }

    /// Returns this process's cgroup relative to the mount point. Each membership is `ID:CONTROLLERS:PATH`.
    fn own_cgroup(&self, memberships: &str) -> Option<PathBuf> {
        let path = memberships.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            let is_this_hierarchy =
                if self.is_v2 { controllers.is_empty() } else { lists_memory(controllers) };
            is_this_hierarchy.then_some(path)
        })?;
        // `mountinfo` escapes spaces and backslashes, and systemd's unit names often contain the latter.
        let root = self.root.replace("\\040", " ").replace("\\134", "\\");
        Some(Path::new(path).strip_prefix(root).ok()?.to_owned())
    }
}

fn lists_memory(names: &str) -> bool {
    names.split(',').any(|name| name == "memory")
}

/// The default budget when no limit lowers it.
const BUDGET_BYTES_DEFAULT: u64 = 512 << 20;
/// cgroup v1 reports "no limit" as a number just below 2^63.
const UNLIMITED_BYTES_MIN: u64 = 1 << 62;

#[cfg(test)]
mod tests {
    use super::*;

    const V2: &str = "30 25 0:26 / /cg rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";

    fn limit(memberships: &str, mounts: &str, files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        let proc = [("proc/self/cgroup", memberships), ("proc/self/mountinfo", mounts)];
        for (name, text) in proc.iter().chain(files) {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        read_limit(root.path())
    }

    #[test]
    fn v2_takes_the_smallest_limit_of_all_ancestors() {
        let files = [
            ("cg/pods/memory.max", "3000\n"),
            ("cg/pods/a/memory.max", "max\n"),
            ("cg/pods/a/broker/memory.max", "5000\n"),
            ("cg/pods/b/memory.high", "1000\n"),
        ];
        assert_eq!(limit("0::/pods/a/broker\n", V2, &files), Some(3_000));
        assert_eq!(limit("0::/pods/b\n", V2, &files), Some(1_000));
        assert_eq!(limit("0::/other\n", V2, &files), None);
    }

    #[test]
    fn v2_in_a_cgroup_namespace_reads_the_mount_point() {
        assert_eq!(limit("0::/\n", V2, &[("cg/memory.max", "7000\n")]), Some(7_000));
    }

    #[test]
    fn v1_in_a_container_finds_its_own_and_inherited_limits() {
        let memberships = "5:cpu,cpuacct:/x\n4:memory:/docker/a\\x2db\n0::/\n";
        let mounts =
            format!("{V2}40 36 0:36 /docker/a\\134x2db /mem rw - cgroup cgroup rw,memory\n");
        let own = ("mem/memory.limit_in_bytes", "9000\n");
        let inherited = ("mem/memory.stat", "cache 1\nhierarchical_memory_limit 8000\n");
        let unlimited = ("mem/memory.limit_in_bytes", "9223372036854771712\n");
        assert_eq!(limit(memberships, &mounts, &[own]), Some(9_000));
        assert_eq!(limit(memberships, &mounts, &[own, inherited]), Some(8_000));
        assert_eq!(limit(memberships, &mounts, &[unlimited]), None);
    }

    #[test]
    fn the_default_budget_leaves_a_quarter_of_the_limit_free() {
        assert_eq!(default_budget(None), 512 << 20);
        for (limit_mib, budget_mib) in [(4_096, 512), (512, 384), (256, 192), (100, 192)] {
            assert_eq!(default_budget(Some(limit_mib << 20)), budget_mib << 20);
        }
    }

    #[test]
    fn a_budget_that_does_not_fit_gets_a_warning() {
        assert_eq!(warning(384 << 20, 512 << 20), None);
        let explicit = warning(2 << 30, 512 << 20).unwrap();
        assert!(explicit.contains("is 2GiB") && explicit.contains("of 512MiB"), "{explicit}");
        let tiny = warning(192 << 20, 128 << 20).unwrap();
        assert!(tiny.contains("of 128MiB") && tiny.contains("at least 256MiB"), "{tiny}");
    }
}
