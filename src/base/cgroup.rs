//! Reads the limits of this process's cgroup: memory, processors and threads. A limit that cannot
//! be read is treated as absent.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

const FILE_BYTES_MAX: u64 = 64 * 1024;

/// Reads a text file in `/proc` or `/sys`. Returns an empty string if the file is unreadable.
pub fn read_kernel_file(path: impl AsRef<Path>) -> String {
    let mut text = Vec::new();
    let file = fs::File::open(path);
    let _read_result = file.and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut text));
    String::from_utf8_lossy(&text).into_owned()
}

/// Returns the number from the first line of the form `name number`.
pub fn find_number(text: &str, name: &str) -> Option<u64> {
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix([' ', '\t', ':']));
    line?
        .trim_start_matches([' ', '\t', ':'])
        .split_whitespace()
        .next()?
        .parse()
        .ok()
}

/// The memory cgroup of a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemoryCgroup(PathBuf);

impl MemoryCgroup {
    pub fn of_this_process() -> Option<Self> {
        process_cgroups("memory").into_iter().next().map(Self)
    }

    /// How many processes in this cgroup the kernel's OOM killer has killed.
    pub fn oom_kills(&self) -> u64 {
        let file_names = ["memory.events.local", "memory.events", "memory.oom_control"];
        file_names
            .iter()
            .find_map(|name| find_number(&read_kernel_file(self.0.join(name)), "oom_kill"))
            .unwrap_or(0)
    }

    /// The lowest memory limit of this cgroup and its ancestors, in bytes, if there is one.
    pub fn limit_bytes(&self) -> Option<u64> {
        let read_group_limit = |group: &Path| {
            let file_names = ["memory.max", "memory.limit_in_bytes"];
            file_names.iter().find_map(|name| {
                read_kernel_file(group.join(name))
                    .trim()
                    .parse::<u64>()
                    .ok()
            })
        };
        let limit = self.0.ancestors().filter_map(read_group_limit).min()?;

        // cgroup v1 reports "no limit" as a huge number.
        (limit < 1 << 60).then_some(limit)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

/// Returns this process's cgroup for a controller, followed by its ancestors.
fn process_cgroups(controller: &str) -> Vec<PathBuf> {
    // Cache the mounts, because the kernel is slow to list them. They do not change when the
    // process moves to another cgroup.
    static MOUNTS: OnceLock<String> = OnceLock::new();
    parse_cgroups(
        &read_kernel_file("/proc/self/cgroup"),
        cached_mounts(&MOUNTS, Path::new("/proc/self/mountinfo")),
        controller,
    )
}

/// Returns the cgroup lines of a `mountinfo` file. A failed read is not cached.
fn cached_mounts<'c>(cache: &'c OnceLock<String>, file: &Path) -> &'c str {
    if let Some(mounts) = cache.get() {
        return mounts;
    }

    let mountinfo = read_kernel_file(file);
    if mountinfo.is_empty() {
        return "";
    }

    cache.get_or_init(|| {
        mountinfo
            .split_inclusive('\n')
            .filter(|line| line.contains(" - cgroup"))
            .collect()
    })
}

/// The parsing part of [`process_cgroups`]. `membership` is the text of `/proc/self/cgroup`, and
/// `mounts` has lines of `mountinfo`. In cgroup v1 each controller has its own hierarchy; in v2 all
/// controllers share one.
fn parse_cgroups(membership: &str, mounts: &str, controller: &str) -> Vec<PathBuf> {
    let v1_path = membership.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        controllers
            .split(',')
            .any(|name| name == controller)
            .then_some(path)
    });
    let Some(path) =
        v1_path.or_else(|| membership.lines().find_map(|line| line.strip_prefix("0::")))
    else {
        return Vec::new();
    };

    let mount_and_group = mounts.lines().find_map(|line| {
        // A line has this form:
        // 36 35 0:30 /root /mount/point rw,nosuid - cgroup cgroup rw,memory
        let (mount, file_system) = line.split_once(" - ")?;
        let mut mount = mount.split(' ').skip(3);
        let mut file_system = file_system.split(' ');
        let root = mount.next()?;
        let mount_point = Path::new(mount.next()?);

        let is_match = match (file_system.next()?, v1_path) {
            ("cgroup", Some(_)) => file_system
                .next_back()?
                .split(',')
                .any(|name| name == controller),
            (kind, None) => kind == "cgroup2",
            _ => false,
        };

        // Make `path` relative to the mount's root. In a container, `path` may be the cgroup's path
        // on the host, while only the container's own cgroup is mounted.
        let relative = Path::new(path).strip_prefix(root).unwrap_or(Path::new(""));
        is_match.then(|| (mount_point, mount_point.join(relative)))
    });

    let Some((mount_point, group)) = mount_and_group else {
        return Vec::new();
    };

    group
        .ancestors()
        .take_while(|group| group.starts_with(mount_point))
        .filter(|group| group.is_dir())
        .map(Into::into)
        .collect()
}

/// The processor quota of a service or container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessorLimit {
    /// The quota as a percentage of one processor.
    pub percent: u64,
    /// An upper bound on the time spent throttled: the number of throttled periods times the
    /// period's length.
    pub throttled_ms: u64,
}

/// The quota of this process's cgroup, or of the nearest ancestor that has one.
pub fn processor_limit() -> Option<ProcessorLimit> {
    process_cgroups("cpu").iter().find_map(|group| {
        let v1_quota = read_kernel_file(group.join("cpu.cfs_quota_us"));
        let v2_limit = read_kernel_file(group.join("cpu.max"));
        let text = if v2_limit.is_empty() {
            v1_quota + " " + &read_kernel_file(group.join("cpu.cfs_period_us"))
        } else {
            v2_limit
        };
        let (quota_us, period_us) = parse_quota(&text)?;

        let throttled_periods =
            find_number(&read_kernel_file(group.join("cpu.stat")), "nr_throttled").unwrap_or(0);
        let percent = quota_us.checked_mul(100)?.checked_div(period_us)?;
        Some(ProcessorLimit {
            percent,
            throttled_ms: throttled_periods.saturating_mul(period_us) / 1000,
        })
    })
}

/// Parses `quota period`, in microseconds. Returns `None` if there is no limit, which the kernel
/// writes as `max` or `-1`.
fn parse_quota(text: &str) -> Option<(u64, u64)> {
    let mut fields = text.split_whitespace();
    Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
}

/// The limit on the combined number of threads and processes of a service or container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ThreadLimit {
    pub limit: u64,
    /// How often the kernel has refused to create a thread or process.
    pub refusal_count: u64,
}

/// The thread limit that is closest to being reached, among this process's cgroup and its
/// ancestors.
pub fn thread_limit() -> Option<ThreadLimit> {
    let groups = process_cgroups("pids");
    let read_number = |group: &Path, name: &str| {
        read_kernel_file(group.join(name))
            .trim()
            .parse::<u64>()
            .ok()
    };
    let limits = groups.iter().filter_map(|group| {
        Some((
            read_number(group, "pids.max")?,
            read_number(group, "pids.current")?,
        ))
    });
    let (limit, _) = limits.min_by_key(|(limit, current)| limit.saturating_sub(*current))?;

    // When a limit blocks a new thread, older kernels count the refusal in the process's cgroup.
    // Newer kernels count it in the cgroup that sets the limit, which may be an ancestor. So add
    // the ancestors' counts, although they may include the refusals of other processes.
    let read_refusals =
        |group: &Path, name: &str| find_number(&read_kernel_file(group.join(name)), "max");
    let ancestor_refusal_count: u64 = groups
        .iter()
        .skip(1)
        .filter_map(|group| read_refusals(group, "pids.events.local"))
        .sum();
    let refusal_count = read_refusals(groups.first()?, "pids.events")
        .unwrap_or(0)
        .saturating_add(ancestor_refusal_count);
    Some(ThreadLimit {
        limit,
        refusal_count,
    })
}

/// The memory that this process may use: the least of the machine's total and the limits of its
/// cgroup and that cgroup's ancestors.
pub fn usable_memory_bytes() -> Option<u64> {
    let machine_bytes = find_number(&read_kernel_file("/proc/meminfo"), "MemTotal")
        .map(|kib| kib.saturating_mul(1024));
    let limit_bytes = MemoryCgroup::of_this_process().and_then(|group| group.limit_bytes());
    limit_bytes.into_iter().chain(machine_bytes).min()
}

#[cfg(test)]
mod tests {
    use super::{MemoryCgroup, OnceLock, cached_mounts, find_number, parse_cgroups, parse_quota};

    #[test]
    fn a_failed_read_of_the_mounts_is_not_cached() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("mountinfo");
        let cache = OnceLock::new();
        assert_eq!(cached_mounts(&cache, &file), "");
        std::fs::write(&file, "1 - tmpfs\n2 - cgroup2\n").unwrap();
        assert_eq!(cached_mounts(&cache, &file), "2 - cgroup2\n");
    }

    #[test]
    fn a_number_is_found_only_by_its_full_name() {
        let text = "low 0\noom 3\noom_kill 7\nVmRSS:\t  12 kB\n";
        assert_eq!(
            (
                find_number(text, "oom_kill"),
                find_number(text, "oom"),
                find_number(text, "VmRSS")
            ),
            (Some(7), Some(3), Some(12))
        );
        assert_eq!(find_number(text, "oom_kil"), None);
    }

    #[test]
    fn cpu_quota_is_parsed_in_the_v1_and_v2_formats() {
        assert_eq!(
            ["5000 100000", "max 100000", "-1\n 100000\n", ""].map(parse_quota),
            [Some((5_000, 100_000)), None, None, None]
        );
    }

    #[test]
    fn the_cgroup_is_found_on_v1_and_v2_hosts_and_in_their_containers() {
        let dir = tempfile::tempdir().unwrap();
        let mount_dir = dir.path();
        let v1_mounts = |root: &str| {
            format!(
                "30 20 0:26 / {0} ro,nosuid - tmpfs tmpfs ro,mode=755\n\
                 31 30 0:27 {root} {0}/cpu,cpuacct ro,nosuid master:11 - cgroup cgroup rw,cpu,cpuacct\n\
                 32 30 0:28 {root} {0}/memory ro,nosuid master:12 - cgroup cgroup rw,memory\n\
                 33 30 0:29 / {0}/unified rw - cgroup2 cgroup2 rw,nsdelegate\n",
                mount_dir.display()
            )
        };
        let v2_mounts = format!(
            "30 20 0:26 / {}/unified ro,nosuid - cgroup2 cgroup rw,nsdelegate\n",
            mount_dir.display()
        );
        let v1_membership =
            "12:cpu,cpuacct:/docker/1f2e\n4:memory:/docker/1f2e\n0::/system.slice/docker.service\n";
        for (case, membership, mounts, controller, group, ancestor_count) in [
            (
                "a container on v1",
                v1_membership,
                v1_mounts("/docker/1f2e"),
                "memory",
                "memory",
                0,
            ),
            (
                "and its processor",
                v1_membership,
                v1_mounts("/docker/1f2e"),
                "cpu",
                "cpu,cpuacct",
                0,
            ),
            (
                "the host on v1",
                v1_membership,
                v1_mounts("/"),
                "memory",
                "memory/docker/1f2e",
                2,
            ),
            (
                "a container on v2",
                "0::/\n",
                v2_mounts.clone(),
                "memory",
                "unified",
                0,
            ),
            (
                "the host on v2",
                "0::/system.slice/ringfort.service\n",
                v2_mounts,
                "memory",
                "unified/system.slice/ringfort.service",
                2,
            ),
        ] {
            let group = mount_dir.join(group);
            std::fs::create_dir_all(&group).unwrap();
            let found_groups = parse_cgroups(membership, &mounts, controller);
            assert_eq!(
                (found_groups.first(), found_groups.len()),
                (Some(&group), 1 + ancestor_count),
                "{case}: {found_groups:?}"
            );
        }
        let v1_group = MemoryCgroup(mount_dir.join("memory"));
        let v2_group = MemoryCgroup(mount_dir.join("unified"));
        std::fs::write(v1_group.path().join("memory.limit_in_bytes"), "268435456\n").unwrap();
        std::fs::write(
            v1_group.path().join("memory.oom_control"),
            "oom_kill_disable 0\nunder_oom 0\noom_kill 3\n",
        )
        .unwrap();
        std::fs::write(v2_group.path().join("memory.max"), "1048576\n").unwrap();
        std::fs::write(
            v2_group.path().join("memory.events"),
            "low 0\noom 2\noom_kill 1\n",
        )
        .unwrap();
        assert_eq!(
            (v1_group.limit_bytes(), v1_group.oom_kills()),
            (Some(256 << 20), 3)
        );
        assert_eq!(
            (v2_group.limit_bytes(), v2_group.oom_kills()),
            (Some(1 << 20), 1)
        );

        let child_group = MemoryCgroup(v2_group.path().join("child"));
        std::fs::create_dir(child_group.path()).unwrap();
        std::fs::write(child_group.path().join("memory.max"), "4194304\n").unwrap();
        assert_eq!(child_group.limit_bytes(), Some(1 << 20));
    }
}
