//! The manual's recipes for one address, with real dnsmasq and keepalived.

mod root {
    use std::fs;
    use std::path::Path;
    use std::process::Command;
    use std::time::{Duration, Instant};

    use crate::support::http::get;
    use crate::support::machines::{Machines, invite};
    use crate::support::manual::{code_blocks, shell};
    use crate::support::servers::Daemon;
    use crate::support::timing::until;
    use crate::support::{Node, assert_speed, eventually, spawn_logged};

    const MANUAL: &str = include_str!("../../../docs/operation/one-address.md");
    const CLIENT: usize = 4;
    const FLOATING: &str = "10.77.0.100";

    fn recipe(language: &str) -> String {
        code_blocks(MANUAL, language)[0].replace("192.0.2.", "10.77.0.")
    }

    /// All that the script starts dies with this process.
    fn on(net: &Machines, number: usize, dir: &Path, script: &str) -> Command {
        let mut command = Command::new("ip");
        command
            .args([
                "netns",
                "exec",
                &net.space(number),
                "unshare",
                "--pid",
                "--kill-child",
                "sh",
                "-ec",
                script,
            ])
            .current_dir(dir);
        command
    }

    async fn start(net: &Machines, dir: &Path, number: usize, join: &[&str]) -> Node {
        let name = format!("n{number}");
        let words = [
            &[
                "--name",
                &name,
                "--listen",
                "https://0.0.0.0:7480",
                "--peer-listen",
                "0.0.0.0:7400",
            ],
            join,
        ]
        .concat();
        Node::start_saying(
            &dir.join(&name),
            &["ip", "netns", "exec", &net.space(number)],
            &words,
        )
        .await
    }

    #[tokio::test]
    async fn one_url_is_served_through_the_death_of_its_holder() {
        let (net, dir) = (Machines::apart(CLIENT), tempfile::tempdir().unwrap());
        let dir = dir.path();
        let succeeds = |number, script: &str| {
            on(&net, number, dir, script)
                .output()
                .unwrap()
                .status
                .success()
        };
        let daemon = |number, script: &str| {
            Daemon(spawn_logged(
                on(&net, number, dir, script),
                &dir.join(format!("daemon{number}.log")),
            ))
        };

        let mut nodes = start_bridged_nodes(&net, dir, succeeds).await;
        let is_whole = async |node: &Node| node.status().await["survives"]["machines"] == 1;
        shell(
            &nodes[0],
            &(recipe("sh") + "ringfort bucket create b; ringfort ca > ca.pem"),
            0,
        );
        let token = nodes[0].token("device", &["data"]).await;

        fs::write(dir.join("keepalived.conf"), recipe("keepalived")).unwrap();
        fs::write(dir.join("dnsmasq.conf"), recipe("dnsmasq")).unwrap();
        fs::write(dir.join("resolv.conf"), "nameserver 127.0.0.1\n").unwrap();
        let _keepalived = [1, 2, 3].map(|number| {
            daemon(
                number,
                "mount -t tmpfs none /run; keepalived -nlGP -f $PWD/keepalived.conf; exit",
            )
        });
        let _dns = daemon(
            CLIENT,
            "dnsmasq --no-daemon --no-resolv --conf-file=dnsmasq.conf",
        );

        let mut acknowledged = 0;
        let mut put = |host: &str| {
            let options = format!(
                "-f --noproxy '*' --connect-timeout 1 -m 5 --cacert ca.pem --oauth2-bearer {token} -X PUT -d 1"
            );
            let is_stored = succeeds(
                CLIENT,
                &format!(
                    "mount --bind resolv.conf /etc/resolv.conf; curl {options} https://{host}:7480/v1/kv/b/{acknowledged}"
                ),
            );
            acknowledged += usize::from(is_stored);
            is_stored.then_some(())
        };

        let mut survivor = 0;
        for loses_power in [false, true] {
            for node in &nodes {
                until("three copies", async || is_whole(node).await).await;
            }
            for _ in 0..10 {
                eventually("a write", async || put(FLOATING)).await;
            }
            let holder = eventually("a holder", async || {
                (1..=3).find(|it| succeeds(*it, &format!("ip address | grep -F {FLOATING}")))
            })
            .await;
            for path in ["/v1/nodes", "/v1/members"] {
                let listed = get(&nodes[holder - 1].owner(), path)
                    .await
                    .text()
                    .to_owned();
                assert!(listed.contains(&net.address(holder)), "{listed}");
                assert!(!listed.contains(FLOATING), "{listed}");
                assert!(!listed.contains("10.17."), "{listed}");
            }

            let killed = Instant::now();
            assert!(!loses_power || succeeds(holder, "ip link set eth0 down"));
            nodes[holder - 1].kill();
            eventually("a write after the kill", async || put(FLOATING)).await;
            println!(
                "served again after {:?}; whole machine lost: {loses_power}",
                killed.elapsed()
            );
            assert_speed(
                killed.elapsed() < Duration::from_secs(5),
                "the address moves in 5 s",
            );

            eventually("a write by name", async || put("ringfort.site.example")).await;
            survivor = holder % 3;
            if !loses_power {
                nodes[holder - 1] = start(&net, dir, holder, &[]).await;
            }
        }

        assert_writes_survive(&nodes[survivor], acknowledged).await;
    }

    #[tokio::test]
    async fn one_name_leads_to_the_standby_after_a_takeover() {
        let (net, dir) = (Machines::apart(CLIENT), tempfile::tempdir().unwrap());
        let dir = dir.path();
        let (mut north, south) = (
            start(&net, dir, 1, &[]).await,
            start(&net, dir, 2, &[]).await,
        );
        for (site, other_number) in [(&north, 2), (&south, 1)] {
            shell(
                site,
                &format!(
                    "ringfort config add may_call {}:7480",
                    net.address(other_number)
                ),
                0,
            );
        }
        shell(
            &north,
            &(recipe("sh")
                + "ringfort bucket create b; ringfort ca > ca.pem; ringfort standby invite > line"),
            0,
        );
        let token = north.token("device", &["data"]).await;
        shell(
            &south,
            "sh line; until ringfort standby | grep 'can take over'; do sleep 1; done",
            0,
        );

        fs::write(dir.join("resolv.conf"), "nameserver 127.0.0.1\n").unwrap();
        let until_name_is_served_by = async |number: usize| {
            let records = code_blocks(MANUAL, "dnsmasq")[1]
                .replace("192.0.2.11", &net.address(number))
                .replace("192.0.2.12", &net.address(3));
            fs::write(dir.join("dnsmasq.conf"), records).unwrap();
            let dnsmasq = on(
                &net,
                CLIENT,
                dir,
                "dnsmasq --no-daemon --no-resolv --conf-file=dnsmasq.conf",
            );
            let _dns = Daemon(spawn_logged(dnsmasq, &dir.join("dnsmasq.log")));

            let put = format!(
                "mount --bind resolv.conf /etc/resolv.conf; curl -f --noproxy '*' --connect-timeout 2 -m 5 --cacert ca.pem \
                 --oauth2-bearer {token} -X PUT -d 1 https://ringfort.site.example:7480/v1/kv/b/k"
            );
            until("a write by name", async || {
                on(&net, CLIENT, dir, &put)
                    .output()
                    .unwrap()
                    .status
                    .success()
            })
            .await;
        };
        until_name_is_served_by(1).await;

        north.kill();
        shell(&south, "ringfort standby promote", 0);

        until_name_is_served_by(2).await;
    }

    async fn start_bridged_nodes(
        net: &Machines,
        dir: &Path,
        succeeds: impl Fn(usize, &str) -> bool,
    ) -> Vec<Node> {
        let mut nodes = Vec::new();
        for number in 1..=3 {
            assert!(succeeds(
                number,
                "ip link add docker0 up type bridge; ip address add 10.17.0.1/16 dev docker0"
            ));
            let token = if let Some(first) = nodes.first() {
                Some(invite(first).await)
            } else {
                None
            };
            nodes.push(
                start(
                    net,
                    dir,
                    number,
                    &token.as_ref().map_or(vec![], |token| vec!["--join", token]),
                )
                .await,
            );
        }
        nodes
    }

    async fn assert_writes_survive(node: &Node, acknowledged: usize) {
        for key in 0..acknowledged {
            assert_eq!(
                get(&node.owner(), &format!("/v1/kv/b/{key}")).await.status,
                200,
                "{key}"
            );
        }
    }
}
