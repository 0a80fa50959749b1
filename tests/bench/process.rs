//! The processes of a server, and what they cost.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

/// `/proc` counts processor time in these on every Linux.
const TICKS_A_SECOND: f64 = 100.0;

/// Dropping it stops the processes and removes their files.
pub struct Processes {
    children: Vec<Child>,
    dir: TempDir,
}

impl Processes {
    pub fn new() -> Self {
        Self {
            children: Vec::new(),
            dir: tempfile::tempdir().unwrap(),
        }
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// `line` has no quoting.
    pub fn command(&self, program: impl AsRef<Path>, line: &str) -> Command {
        let mut command = Command::new(program.as_ref());
        command
            .args(line.split_whitespace())
            .current_dir(self.dir());
        command
    }

    pub fn spawn(&mut self, mut command: Command) {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.dir().join("log"))
            .unwrap();
        let child = command.stdout(log.try_clone().unwrap()).stderr(log).spawn();
        self.children
            .push(child.unwrap_or_else(|error| panic!("{command:?}: {error}")));
    }

    pub fn ids(&self) -> impl Iterator<Item = u32> {
        self.children.iter().map(Child::id)
    }

    /// Of all processes so far, in the kernel too.
    pub fn processor_us(&self) -> f64 {
        self.processor_us_of_each().iter().sum()
    }

    /// Includes the descendants: a supervisor and nginx have workers, and a worker has the engines
    /// of its app.
    pub fn processor_us_of_each(&self) -> Vec<f64> {
        let ticks = |pid: &String| {
            let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
            // Fields 14 and 15; the name, which may have blanks, is the second.
            stat.rsplit_once(')')
                .unwrap()
                .1
                .split_whitespace()
                .skip(11)
                .take(2)
                .map(|it| it.parse::<f64>().unwrap())
                .sum::<f64>()
        };
        self.ids()
            .map(|pid| {
                with_descendants(&pid.to_string())
                    .iter()
                    .map(ticks)
                    .sum::<f64>()
                    / TICKS_A_SECOND
                    * 1e6
            })
            .collect()
    }

    /// Resident, without the pages of the program and without the kernel's sockets.
    pub fn memory_kib(&self) -> f64 {
        self.memory_mib_of_each().iter().sum::<f64>() * 1024.0
    }

    pub fn memory_mib_of_each(&self) -> Vec<f64> {
        let mib = |pid: &String| status_mib(pid, "RssAnon:");
        self.ids()
            .map(|pid| with_descendants(&pid.to_string()).iter().map(mib).sum())
            .collect()
    }

    pub fn kill(&self, at: usize) {
        for pid in with_descendants(&self.children[at].id().to_string())
            .iter()
            .rev()
        {
            let _gone = kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), Signal::KILL);
        }
    }

    pub async fn until<T>(&self, what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
        let began = Instant::now();
        loop {
            if let Some(found) = look().await {
                return found;
            }
            assert!(
                began.elapsed().as_secs() < 90,
                "no {what}: {}",
                fs::read_to_string(self.dir().join("log")).unwrap()
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for child in &mut self.children {
            drop((
                kill_process(Pid::from_child(child), Signal::TERM),
                child.wait(),
            ));
        }
    }
}

pub fn status_mib(pid: &str, field: &str) -> f64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    status
        .split_once(field)
        .unwrap()
        .1
        .split_whitespace()
        .next()
        .unwrap()
        .parse::<f64>()
        .unwrap()
        / 1024.0
}

fn with_descendants(pid: &str) -> Vec<String> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
    let children: String = threads
        .map(|it| fs::read_to_string(it.path().join("children")).unwrap_or_default())
        .collect();
    children
        .split_whitespace()
        .flat_map(with_descendants)
        .chain([pid.to_owned()])
        .collect()
}

pub fn free_ports(count: usize) -> Vec<u16> {
    let listeners: Vec<_> = (0..count)
        .map(|_| TcpListener::bind("127.0.0.1:0").unwrap())
        .collect();
    listeners
        .iter()
        .map(|listener| listener.local_addr().unwrap().port())
        .collect()
}
