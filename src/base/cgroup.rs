//! Reads the limits of this process's cgroup: memory, processors and threads. An unreadable limit
//! counts as none.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

const FILE_BYTES_MAX: u64 = 64 * 1024;

/// Reads a text file of the kernel. Returns an empty string if the file is unreadable.
pub fn read(path: impl AsRef<Path>) -> String {
    let mut text = Vec::new();
    let file = fs::File::open(path);
    let _unreadable = file.and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut text));
    String::from_utf8_lossy(&text).into_owned()
}

/// Returns the number from the first line of the form `name number`.
pub fn number(text: &str, name: &str) -> Option<u64> {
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
pub struct Group(PathBuf);

impl Group {
    pub fn own() -> Option<Self> {
        groups_for("memory").into_iter().next().map(Self)
    }

    /// How many of its processes the kernel has killed for memory.
    pub fn killed(&self) -> u64 {
        let file_names = ["memory.events.local", "memory.events", "memory.oom_control"];
        file_names
            .iter()
            .find_map(|name| number(&read(self.0.join(name)), "oom_kill"))
            .unwrap_or(0)
    }

    /// The memory limit in bytes, if there is one.
    pub fn limit(&self) -> Option<u64> {
        let file_names = ["memory.max", "memory.limit_in_bytes"];
        let limit: u64 = file_names
            .iter()
            .find_map(|name| read(self.0.join(name)).trim().parse().ok())?;
        // cgroup v1 reports "no limit" as a huge number.
        (limit < 1 << 60).then_some(limit)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

/// Returns this process's cgroup for a controller, followed by its ancestors.
fn groups_for(controller: &str) -> Vec<PathBuf> {
    // A process can move to another group, but the trees stay mounted. The kernel takes long to
    // list all mounts.
    static MOUNTS: OnceLock<String> = OnceLock::new();
    groups_in(
        &read("/proc/self/cgroup"),
        cached_mounts(&MOUNTS, Path::new("/proc/self/mountinfo")),
        controller,
    )
}

/// The lines about cgroups in a `mountinfo`. After a failed read, the next call tries again.
fn cached_mounts<'c>(cache: &'c OnceLock<String>, file: &Path) -> &'c str {
    if let Some(mounts) = cache.get() {
        return mounts;
    }

    let all = read(file);
    if all.is_empty() {
        return "";
    }

    cache.get_or_init(|| {
        all.split_inclusive('\n')
            .filter(|line| line.contains(" - cgroup"))
            .collect()
    })
}

/// Like [`groups_for`], from the text of `cgroup` and `mountinfo`. A controller has its own tree
/// (cgroup v1) or shares one with all others (v2).
fn groups_in(groups: &str, mounts: &str, controller: &str) -> Vec<PathBuf> {
    let v1_path = groups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        controllers
            .split(',')
            .any(|name| name == controller)
            .then_some(path)
    });
    let Some(path) = v1_path.or_else(|| groups.lines().find_map(|line| line.strip_prefix("0::")))
    else {
        return Vec::new();
    };

    let found = mounts.lines().find_map(|line| {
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

        // In a container the path may be the host's, while only the container's own group is
        // mounted.
        let relative = Path::new(path).strip_prefix(root).unwrap_or(Path::new(""));
        is_match.then(|| (mount_point, mount_point.join(relative)))
    });

    let Some((mount_point, group)) = found else {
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
    pub percent: u64,
    /// The total time that it was throttled, in whole periods of the quota.
    pub held_back_ms: u64,
}

/// The quota of this process's cgroup, or of the nearest ancestor that has one.
pub fn processor_limit() -> Option<ProcessorLimit> {
    groups_for("cpu").iter().find_map(|group| {
        let v1_quota = read(group.join("cpu.cfs_quota_us"));
        let v2_limit = read(group.join("cpu.max"));
        let text = if v2_limit.is_empty() {
            v1_quota + " " + &read(group.join("cpu.cfs_period_us"))
        } else {
            v2_limit
        };
        let (quota_us, period_us) = parse_quota(&text)?;

        let throttled_periods = number(&read(group.join("cpu.stat")), "nr_throttled").unwrap_or(0);
        let percent = quota_us.checked_mul(100)?.checked_div(period_us)?;
        Some(ProcessorLimit {
            percent,
            held_back_ms: throttled_periods.saturating_mul(period_us) / 1000,
        })
    })
}

/// Parses `quota period`, in microseconds. `None` means no limit, which is written as a word or a
/// negative number.
fn parse_quota(text: &str) -> Option<(u64, u64)> {
    let mut fields = text.split_whitespace();
    Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
}

/// The limit on the threads and processes of a service or container, together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ThreadLimit {
    pub limit: u64,
    /// How often the kernel has refused one more.
    pub refused: u64,
}

/// The limit with the least room left, among this process's cgroup and its ancestors.
pub fn thread_limit() -> Option<ThreadLimit> {
    let groups = groups_for("pids");
    let count = |group: &Path, name: &str| read(group.join(name)).trim().parse::<u64>().ok();
    let limits = groups
        .iter()
        .filter_map(|group| Some((count(group, "pids.max")?, count(group, "pids.current")?)));
    let (limit, _) = limits.min_by_key(|(limit, current)| limit.saturating_sub(*current))?;

    // Older kernels count a refusal in the group of the refused process, and newer ones in the
    // group of the limit. Ancestors count it too, along with those of other processes.
    let count_of = |group: &Path, name: &str| number(&read(group.join(name)), "max");
    let refused_in_ancestors: u64 = groups
        .iter()
        .skip(1)
        .filter_map(|group| count_of(group, "pids.events.local"))
        .sum();
    let refused = count_of(groups.first()?, "pids.events")
        .unwrap_or(0)
        .saturating_add(refused_in_ancestors);
    Some(ThreadLimit { limit, refused })
}

/// Bytes that this process may use: the machine's memory, or the limit of its cgroup.
pub fn memory_total() -> Option<u64> {
    let machine = number(&read("/proc/meminfo"), "MemTotal").map(|kib| kib.saturating_mul(1024));
    machine
        .into_iter()
        .chain(Group::own().as_ref().and_then(Group::limit))
        .min()
}

#[cfg(test)]
mod tests {
    use super::{Group, OnceLock, cached_mounts, groups_in, number, parse_quota};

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
    fn numbers_are_read_behind_their_whole_name() {
        let text = "low 0\noom 3\noom_kill 7\nVmRSS:\t  12 kB\n";
        assert_eq!(
            (
                number(text, "oom_kill"),
                number(text, "oom"),
                number(text, "VmRSS")
            ),
            (Some(7), Some(3), Some(12))
        );
        assert_eq!(number(text, "oom_kil"), None);
    }

    #[test]
    fn a_limit_of_the_processor_is_read_in_both_forms() {
        assert_eq!(
            ["5000 100000", "max 100000", "-1\n 100000\n", ""].map(parse_quota),
            [Some((5_000, 100_000)), None, None, None]
        );
    }

    #[test]
    fn the_control_group_is_found_on_both_kinds_of_host_and_in_their_containers() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path();
        let v1 = |root: &str| {
            format!(
                "30 20 0:26 / {0} ro,nosuid - tmpfs tmpfs ro,mode=755\n\
                 31 30 0:27 {root} {0}/cpu,cpuacct ro,nosuid master:11 - cgroup cgroup rw,cpu,cpuacct\n\
                 32 30 0:28 {root} {0}/memory ro,nosuid master:12 - cgroup cgroup rw,memory\n\
                 33 30 0:29 / {0}/unified rw - cgroup2 cgroup2 rw,nsdelegate\n",
                top.display()
            )
        };
        let v2 = format!(
            "30 20 0:26 / {}/unified ro,nosuid - cgroup2 cgroup rw,nsdelegate\n",
            top.display()
        );
        let old =
            "12:cpu,cpuacct:/docker/1f2e\n4:memory:/docker/1f2e\n0::/system.slice/docker.service\n";
        for (case, groups, mounts, what, group, around) in [
            (
                "a container on v1",
                old,
                v1("/docker/1f2e"),
                "memory",
                "memory",
                0,
            ),
            (
                "and its processor",
                old,
                v1("/docker/1f2e"),
                "cpu",
                "cpu,cpuacct",
                0,
            ),
            (
                "the host on v1",
                old,
                v1("/"),
                "memory",
                "memory/docker/1f2e",
                2,
            ),
            (
                "a container on v2",
                "0::/\n",
                v2.clone(),
                "memory",
                "unified",
                0,
            ),
            (
                "the host on v2",
                "0::/system.slice/ringfort.service\n",
                v2,
                "memory",
                "unified/system.slice/ringfort.service",
                2,
            ),
        ] {
            let group = top.join(group);
            std::fs::create_dir_all(&group).unwrap();
            let found = groups_in(groups, &mounts, what);
            assert_eq!(
                (found.first(), found.len()),
                (Some(&group), 1 + around),
                "{case}: {found:?}"
            );
        }
        let old = Group(top.join("memory"));
        let new = Group(top.join("unified"));
        std::fs::write(old.path().join("memory.limit_in_bytes"), "268435456\n").unwrap();
        std::fs::write(
            old.path().join("memory.oom_control"),
            "oom_kill_disable 0\nunder_oom 0\noom_kill 3\n",
        )
        .unwrap();
        std::fs::write(new.path().join("memory.max"), "1048576\n").unwrap();
        std::fs::write(
            new.path().join("memory.events"),
            "low 0\noom 2\noom_kill 1\n",
        )
        .unwrap();
        assert_eq!((old.limit(), old.killed()), (Some(256 << 20), 3));
        assert_eq!((new.limit(), new.killed()), (Some(1 << 20), 1));
    }
}
