//! Downloads of a random file from three nodes, beside nginx with `sendfile`, in interleaved
//! rounds.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::join_all;

use crate::clients::{Certificate, Http};
use crate::ringfort::Ringfort;
use crate::{compare, peers, setting};

const MIB: usize = 1 << 20;

struct Server<'s> {
    ports: &'s [u16],
    token: &'s str,
    path: String,
    tls: Option<&'s Certificate>,
}

impl Server<'_> {
    async fn mib_per_second(&self, clients: usize, mib: usize) -> f64 {
        let open = |port: &u16| Http::open(*port, self.token, self.tls);
        let clients = join_all(self.ports.iter().cycle().take(clients).map(open)).await;
        let began = Instant::now();
        let span = Duration::from_secs(setting("SECONDS_EACH", 3));
        let start = |client: Option<Http>| {
            let mut client = client.unwrap();
            let path = self.path.clone();
            tokio::spawn(async move {
                let mut done = 0;
                while began.elapsed() < span {
                    assert_eq!(client.download(&path).await, Some(mib * MIB));
                    done += mib;
                }
                done
            })
        };
        let done: usize = join_all(clients.into_iter().map(start))
            .await
            .into_iter()
            .map(Result::unwrap)
            .sum();
        done as f64 / began.elapsed().as_secs_f64()
    }
}

pub async fn run(binary: &Path) {
    for (scheme, tls) in [("HTTP", None), ("HTTPS", Some(&Certificate::new()))] {
        let ours = Ringfort::start(binary, 3, tls).await;
        let nginx = peers::nginx(tls).await;
        ours.run("bucket create firmware --kind file");
        // The first fits into a node's own cache, and the second does not.
        for mib in [20, 256] {
            let image = nginx.processes.dir().join(format!("image{mib}"));
            let mut noise = File::open("/dev/urandom").unwrap().take((mib * MIB) as u64);
            io::copy(&mut noise, &mut File::create(&image).unwrap()).unwrap();
            let began = Instant::now();
            ours.run(&format!("file put firmware {mib} {}", image.display()));
            println!(
                "upload of {mib} MiB, MiB a second: {:.0}",
                mib as f64 / began.elapsed().as_secs_f64()
            );
            // By then the chunks have left the memtable.
            tokio::time::sleep(Duration::from_secs(15)).await;
            let ours = Server {
                ports: &ours.ports,
                token: &ours.token,
                path: format!("/v1/files/firmware/{mib}"),
                tls,
            };
            let theirs = Server {
                ports: &nginx.ports,
                token: "none",
                path: format!("/image{mib}"),
                tls,
            };
            for clients in [1, 12] {
                let mut our_rates = Vec::new();
                let mut their_rates = Vec::new();
                for _ in 0..setting("ROUNDS", 5) {
                    our_rates.push(ours.mib_per_second(clients, mib).await);
                    their_rates.push(theirs.mib_per_second(clients, mib).await);
                }
                compare(
                    &format!("{scheme}, {mib} MiB, {clients} at once, MiB a second"),
                    &our_rates,
                    "nginx",
                    &their_rates,
                );
            }
        }
    }
}
