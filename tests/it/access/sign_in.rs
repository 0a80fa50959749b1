//! How people get in and out: passwords, the first run, one-time links, sessions and their ends,
//! and the audit of it. The node runs in this process, so that a test can come from any address.

use std::io::Write;
use std::net::IpAddr;
use std::process::Stdio;
use std::time::{Duration, Instant};

use ringfort::admin::access::session::{BrowserSession, SignInError};
use ringfort::base::redact::Redacted;
use ringfort::node::Node;
use ringfort::node::open::OpenNode;
use ringfort::proto::access::audit::Via;
use ringfort::proto::access::scope::{Need, Scope};
use ringfort::runtime::caller::Caller;

use crate::support::console::Browser;
use crate::support::node::open_in_process;
use crate::support::{self, assert_speed, call, command, ended, eventually};

const PASSWORD: &str = "tall ships at dawn";

const CHANGED: &str = "changes their own password, which ends their other sessions";

async fn close(open: OpenNode) {
    let node = open.node.clone();
    tokio::task::spawn_blocking(move || node.close())
        .await
        .unwrap();
}

fn secret(text: &str) -> Redacted<String> {
    Redacted::new(text.to_owned())
}

fn from(address: &str) -> Option<IpAddr> {
    Some(address.parse().unwrap())
}

async fn add_admin(node: &Node, name: &str) {
    node.access
        .put_user(&Caller::local(), name, secret(PASSWORD), vec![Scope::Admin])
        .await
        .unwrap();
}

async fn sign_in(node: &Node, name: &str) -> BrowserSession {
    node.access
        .sign_in(name, secret(PASSWORD), from("10.1.1.1"))
        .await
        .unwrap()
}

fn is_in(node: &Node, session: &BrowserSession) -> bool {
    node.access
        .authenticate_session(session.secret.reveal(), None)
        .is_ok()
}

/// Of guesses in a row, six are looked at, and one more after each wait that passed meanwhile: 1 s,
/// 2 s, 4 s and so on.
#[track_caller]
fn few_were_looked_at(wrong: usize, took: Duration) {
    let waits = (took.as_secs() + 1).ilog2().max(1) as usize;
    assert!((6..=6 + waits).contains(&wrong), "{wrong} in {took:?}");
    assert_speed(wrong <= 7, format!("{wrong} in {took:?}"));
}

/// Guesses on until the wait is so long that the next attempt falls into it, also on a busy
/// machine.
async fn guess_until_the_wait_is_long(guess: impl AsyncFn() -> SignInError) {
    eventually("a long wait", async || {
        matches!(
            guess().await,
            SignInError::TooManyAttempts { retry_after_s: 4.. }
        )
        .then_some(())
    })
    .await;
}

/// Processor time of this process, and so of its node. Other processes do not add to it.
fn processor_time() -> Duration {
    rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime)
        .try_into()
        .unwrap()
}

/// Milliseconds that the middle half takes on average: a busy machine has outliers.
fn mean_ms(mut times: Vec<Duration>) -> f64 {
    times.sort_unstable();
    let middle = &times[times.len() / 4..times.len() * 3 / 4];
    middle.iter().sum::<Duration>().as_secs_f64() * 1000.0 / middle.len() as f64
}

#[tokio::test]
async fn a_session_is_new_at_every_sign_in_and_ends_when_it_should() {
    let dir = tempfile::tempdir().unwrap();
    let opened = open_in_process(dir.path()).await;
    let node = &opened.node;
    add_admin(node, "ann").await;
    add_admin(node, "bob").await;
    let a = sign_in(node, "ann").await;
    let b = sign_in(node, "ann").await;
    assert_ne!(a.secret, b.secret);
    assert!(a.secret.reveal().len() == 43);
    assert!(!format!("{a:?}").contains(a.secret.reveal()));
    let caller = node
        .access
        .authenticate_session(a.secret.reveal(), from("10.1.1.9"))
        .unwrap();
    assert_eq!(
        (&*caller.name, caller.via, caller.may(Need::Admin)),
        ("ann", Via::Session, true)
    );
    assert!(!caller.may(Need::NodeOwner));

    node.access.sign_out(&caller).await.unwrap();
    assert!(!is_in(node, &a));
    assert!(is_in(node, &b));
    node.access.sign_out(&caller).await.unwrap();

    // What a user may do is looked up at each request.
    node.access
        .set_scopes(&Caller::local(), "ann", vec![Scope::Data])
        .await
        .unwrap();
    let caller = node
        .access
        .authenticate_session(b.secret.reveal(), None)
        .unwrap();
    assert!(!caller.may(Need::Admin));
    assert!(caller.may(Need::Data));

    let other = sign_in(node, "bob").await;
    node.access
        .put_user(
            &Caller::local(),
            "ann",
            secret("another fine morning"),
            vec![Scope::Admin],
        )
        .await
        .unwrap();
    assert!(!is_in(node, &b), "its password is another one now");
    assert!(is_in(node, &other));
    std::assert_matches!(
        node.access
            .sign_in("ann", secret(PASSWORD), from("10.1.1.2"))
            .await,
        Err(SignInError::WrongNameOrPassword)
    );
    let again = node
        .access
        .sign_in("ann", secret("another fine morning"), from("10.1.1.2"))
        .await
        .unwrap();
    close(opened).await;

    let opened = open_in_process(dir.path()).await;
    let node = &opened.node;
    assert!(is_in(node, &again), "also after a restart");
    assert!(is_in(node, &other), "also after a restart");
    assert!(!is_in(node, &a), "also after a restart");
    assert!(!is_in(node, &b), "also after a restart");
    node.access
        .remove_user(&Caller::local(), "bob")
        .await
        .unwrap();
    assert!(!is_in(node, &other));
    let stored = std::fs::read_dir(dir.path().join("data/control")).unwrap();
    for file in stored.map(|file| std::fs::read(file.unwrap().path()).unwrap()) {
        let holds = |text: &str| {
            file.windows(text.len())
                .any(|piece| piece == text.as_bytes())
        };
        assert!(!holds(again.secret.reveal()), "a secret is on the disk");
        assert!(!holds(PASSWORD), "a secret is on the disk");
    }
    close(opened).await;
}

#[tokio::test]
async fn who_is_signed_in_changes_the_password_by_knowing_the_old_one() {
    let dir = tempfile::tempdir().unwrap();
    let opened = open_in_process(dir.path()).await;
    let node = &opened.node;
    add_admin(node, "ann").await;
    let here = sign_in(node, "ann").await;
    let elsewhere = sign_in(node, "ann").await;
    let caller = node
        .access
        .authenticate_session(here.secret.reveal(), from("10.1.1.1"))
        .unwrap();
    let change = async |caller: &Caller, old: &str, new: &str| {
        node.access
            .change_own_password(caller, secret(old), secret(new))
            .await
    };
    let wrong = change(&caller, "not it at all", "another fine morning").await;
    std::assert_matches!(wrong, Err(SignInError::WrongCurrentPassword), "{wrong:?}");
    std::assert_matches!(
        change(&caller, PASSWORD, "password1").await,
        Err(SignInError::Node(_))
    );
    std::assert_matches!(
        change(&Caller::local(), PASSWORD, "another fine morning").await,
        Err(SignInError::Node(_))
    );
    assert!(is_in(node, &here), "nothing was changed");
    assert!(is_in(node, &elsewhere), "nothing was changed");
    let made = node.access.users()[0].made.clone();
    let now = change(&caller, PASSWORD, "another fine morning")
        .await
        .unwrap();
    assert!(is_in(node, &now));
    assert!(!is_in(node, &here));
    assert!(!is_in(node, &elsewhere));
    assert_eq!(
        (
            &node.access.users()[0].made,
            node.access.users()[0].sessions
        ),
        (&made, 1)
    );
    let state = node.control.state();
    let told = state.audit.entries().next_back().unwrap();
    assert_eq!(
        (
            told.description.as_str(),
            told.author.name.as_str(),
            told.author.via
        ),
        (CHANGED, "ann", Via::Session)
    );
    node.access
        .sign_in("ann", secret("another fine morning"), from("10.1.1.1"))
        .await
        .unwrap();

    // Whoever has only links has nothing to change.
    node.access
        .set_scopes(&Caller::local(), "kiosk", vec![Scope::DeviceRead])
        .await
        .unwrap();
    let link = node
        .access
        .create_sign_in_link(&Caller::local(), "kiosk", Duration::from_secs(60))
        .await
        .unwrap();
    let kiosk = node
        .access
        .sign_in_with_link(link.code.reveal(), None)
        .await
        .unwrap();
    let kiosk = node
        .access
        .authenticate_session(kiosk.secret.reveal(), None)
        .unwrap();
    let refused = change(&kiosk, "!", "another fine morning")
        .await
        .unwrap_err()
        .to_string();
    assert!(refused.contains("have no password"), "{refused}");
    assert!(refused.ends_with("nothing was changed"), "{refused}");
    close(opened).await;
}

#[tokio::test]
async fn guessing_the_current_password_costs_the_waits_of_a_sign_in() {
    let dir = tempfile::tempdir().unwrap();
    let opened = open_in_process(dir.path()).await;
    let node = &opened.node;
    add_admin(node, "ann").await;
    let stolen = sign_in(node, "ann").await;
    let thief = node
        .access
        .authenticate_session(stolen.secret.reveal(), from("10.6.6.6"))
        .unwrap();
    let mut outcomes = Vec::new();
    let began = Instant::now();
    for guess in 0..50 {
        let guess = secret(&format!("guess {guess}"));
        outcomes.push(
            node.access
                .change_own_password(&thief, guess, secret("another fine morning"))
                .await
                .unwrap_err(),
        );
    }
    let wrong = outcomes
        .iter()
        .filter(|error| matches!(error, SignInError::WrongCurrentPassword))
        .count();
    few_were_looked_at(wrong, began.elapsed());
    guess_until_the_wait_is_long(async || {
        node.access
            .change_own_password(&thief, secret("a guess"), secret("another fine morning"))
            .await
            .unwrap_err()
    })
    .await;
    // The same count as that of the sign-in, and nobody else's.
    let there = node
        .access
        .sign_in("ann", secret(PASSWORD), from("10.6.6.6"))
        .await;
    std::assert_matches!(there, Err(SignInError::TooManyAttempts { .. }));
    assert!(
        node.access
            .sign_in("ann", secret(PASSWORD), from("10.1.1.1"))
            .await
            .is_ok()
    );
    let state = node.control.state();
    assert!(
        state
            .sections
            .session_audit
            .entries()
            .any(|entry| entry.description.contains("failed to sign in as `ann`"))
    );
    close(opened).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn of_many_who_claim_at_once_one_becomes_the_first_user() {
    let dir = tempfile::tempdir().unwrap();
    let opened = open_in_process(dir.path()).await;
    let node = &opened.node;
    assert!(node.access.is_unclaimed());
    let code = node.access.claim_code().unwrap().unwrap().reveal().clone();
    assert_eq!(
        node.access.claim_code().unwrap().unwrap().reveal(),
        &code,
        "the same until it is used"
    );
    let wrong = node
        .access
        .create_first_user(
            "AAAA-AAAA-AAAA-AAAA",
            "eve",
            secret(PASSWORD),
            from("10.6.6.6"),
        )
        .await;
    std::assert_matches!(wrong, Err(SignInError::WrongCode));
    let weak = node
        .access
        .create_first_user(&code, "ann", secret("password1"), from("10.1.1.1"))
        .await;
    assert!(matches!(weak, Err(SignInError::Node(_))));
    assert!(node.access.is_unclaimed());

    let mut visitors = Vec::new();
    for visitor in 0..8 {
        let node = node.clone();
        let code = code.clone();
        let from = from(&format!("10.1.1.{visitor}"));
        visitors.push(tokio::spawn(async move {
            node.access
                .create_first_user(
                    &code.to_lowercase(),
                    &format!("user{visitor}"),
                    secret(PASSWORD),
                    from,
                )
                .await
        }));
    }
    let mut winners = Vec::new();
    for visitor in visitors {
        winners.extend(visitor.await.unwrap().ok());
    }
    assert_eq!((winners.len(), node.access.users().len()), (1, 1));
    assert!(is_in(node, &winners[0]));
    assert!(node.access.users()[0].name == winners[0].user);
    let caller = node
        .access
        .authenticate_session(winners[0].secret.reveal(), None)
        .unwrap();
    assert!(caller.may(Need::Admin));
    assert!(!node.access.is_unclaimed());
    assert!(node.access.claim_code().unwrap().is_none());
    // Also not when the first user is gone again.
    node.access
        .remove_user(&Caller::local(), &winners[0].user)
        .await
        .unwrap();
    let late = node
        .access
        .create_first_user(&code, "eve", secret(PASSWORD), from("10.1.2.1"))
        .await;
    std::assert_matches!(late, Err(SignInError::WrongCode));
    assert_ne!(node.access.claim_code().unwrap().unwrap().reveal(), &code);
    close(opened).await;
}

#[tokio::test]
async fn guessing_the_claim_code_costs_waits() {
    let dir = tempfile::tempdir().unwrap();
    let opened = open_in_process(dir.path()).await;
    let node = &opened.node;
    let code = node.access.claim_code().unwrap().unwrap().reveal().clone();
    let mut outcomes = Vec::new();
    let began = Instant::now();
    for _ in 0..50 {
        outcomes.push(
            node.access
                .create_first_user(
                    "AAAA-AAAA-AAAA-AAAA",
                    "eve",
                    secret(PASSWORD),
                    from("10.6.6.6"),
                )
                .await
                .unwrap_err(),
        );
    }
    let wrong = outcomes
        .iter()
        .filter(|error| matches!(error, SignInError::WrongCode))
        .count();
    few_were_looked_at(wrong, began.elapsed());
    guess_until_the_wait_is_long(async || {
        node.access
            .create_first_user(
                "AAAA-AAAA-AAAA-AAAA",
                "eve",
                secret(PASSWORD),
                from("10.6.6.6"),
            )
            .await
            .unwrap_err()
    })
    .await;
    assert!(
        node.access
            .create_first_user(&code, "eve", secret(PASSWORD), from("10.6.6.6"))
            .await
            .is_err()
    );
    node.access
        .create_first_user(&code, "ann", secret(PASSWORD), from("10.1.1.1"))
        .await
        .unwrap();
    close(opened).await;
}

#[tokio::test]
async fn a_link_signs_in_once_as_its_user_until_it_ends() {
    let dir = tempfile::tempdir().unwrap();
    let opened = open_in_process(dir.path()).await;
    let node = &opened.node;
    let owner = Caller::local();
    let long = Duration::from_secs(60);
    let at_once = Duration::ZERO;
    assert!(
        node.access
            .create_sign_in_link(&owner, "nobody", long)
            .await
            .is_err()
    );
    assert!(
        node.access
            .set_scopes(&owner, "dev", vec![Scope::Admin])
            .await
            .unwrap(),
        "a user without a password"
    );
    for password in ["", "!", PASSWORD] {
        std::assert_matches!(
            node.access
                .sign_in("dev", secret(password), from("10.1.1.1"))
                .await,
            Err(SignInError::WrongNameOrPassword)
        );
    }
    let link = node
        .access
        .create_sign_in_link(&owner, "dev", long)
        .await
        .unwrap();
    let session = node
        .access
        .sign_in_with_link(link.code.reveal(), from("10.1.1.2"))
        .await
        .unwrap();
    assert!(is_in(node, &session));
    assert!(session.user == "dev");
    let again = node
        .access
        .sign_in_with_link(link.code.reveal(), from("10.1.1.2"))
        .await;
    std::assert_matches!(again, Err(SignInError::WrongCode));
    let ended = node
        .access
        .create_sign_in_link(&owner, "dev", at_once)
        .await
        .unwrap();
    std::assert_matches!(
        node.access
            .sign_in_with_link(ended.code.reveal(), from("10.1.1.2"))
            .await,
        Err(SignInError::WrongCode)
    );
    let orphan = node
        .access
        .create_sign_in_link(&owner, "dev", long)
        .await
        .unwrap();
    node.access.remove_user(&owner, "dev").await.unwrap();
    assert!(
        node.access
            .sign_in_with_link(orphan.code.reveal(), from("10.1.1.3"))
            .await
            .is_err()
    );
    close(opened).await;
}

/// C19. Half of them name a user who is there.
#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_wrong_passwords_learn_nothing_and_keep_no_admin_out() {
    let dir = tempfile::tempdir().unwrap();
    let opened = open_in_process(dir.path()).await;
    let node = &opened.node;
    add_admin(node, "ann").await;

    // All at once from one address: a few are looked at, the rest waits.
    let mut guesses = Vec::new();
    for guess in 0..1000 {
        let node = node.clone();
        let name = if guess % 2 == 0 {
            "ann".to_owned()
        } else {
            format!("user{guess}")
        };
        guesses.push(tokio::spawn(async move {
            node.access
                .sign_in(&name, secret(&format!("wrong {guess}")), from("10.6.6.6"))
                .await
                .unwrap_err()
        }));
    }
    let mut wrong = 0;
    let mut too_many = 0;
    for guess in guesses {
        match guess.await.unwrap() {
            SignInError::WrongNameOrPassword => wrong += 1,
            SignInError::TooManyAttempts { retry_after_s } => {
                assert!((1..=60).contains(&retry_after_s), "{retry_after_s}");
                too_many += 1;
            }
            other @ (SignInError::WrongCurrentPassword
            | SignInError::WrongCode
            | SignInError::Refused(_)
            | SignInError::SignOnProviderFailed
            | SignInError::Node(_)) => panic!("{other}"),
        }
    }
    assert!(
        (20..=30).contains(&wrong),
        "{wrong} looked at, {too_many} not"
    );
    assert!(
        wrong + too_many == 1000,
        "{wrong} looked at, {too_many} not"
    );
    eventually("a further guess is looked at", async || {
        let guess = node
            .access
            .sign_in("nobody", secret("wrong"), from("10.6.6.6"))
            .await;
        matches!(guess, Err(SignInError::WrongNameOrPassword)).then_some(())
    })
    .await;
    // The right password has to wait there too.
    guess_until_the_wait_is_long(async || {
        node.access
            .sign_in("nobody", secret("wrong"), from("10.6.6.6"))
            .await
            .unwrap_err()
    })
    .await;
    let there = node
        .access
        .sign_in("ann", secret(PASSWORD), from("10.6.6.6"))
        .await;
    std::assert_matches!(there, Err(SignInError::TooManyAttempts { .. }));
    // It gets in from anywhere else.
    assert!(is_in(
        node,
        &node
            .access
            .sign_in("ann", secret(PASSWORD), from("10.1.1.1"))
            .await
            .unwrap()
    ));

    assert_refusals_reveal_no_names(node).await;

    let state = node.control.state();
    let audited: Vec<&str> = state
        .sections
        .session_audit
        .entries()
        .map(|entry| entry.description.as_str())
        .collect();
    assert!(
        audited
            .iter()
            .any(|what| what.starts_with("1 failed to sign in as ")),
        "{audited:?}"
    );
    assert!(audited.contains(&"signs in with a password"));
    assert!(audited.len() < 20, "{audited:?}");
    assert!(
        !audited
            .iter()
            .any(|what| what.contains("user1") || what.contains("wrong")),
        "{audited:?}"
    );
    assert_eq!(state.audit.verify(), Ok(()));
    close(opened).await;
}

async fn assert_refusals_reveal_no_names(node: &Node) {
    // One after another from ever new addresses, which no wait slows down: text and time tell
    // nothing.
    let mut took = [Vec::new(), Vec::new()];
    let mut worked = [Vec::new(), Vec::new()];
    for guess in 0..128_u32 {
        // Not in turns: two threads that work in turns are not equally quick.
        let (known, name) = if guess.count_ones() % 2 == 0 {
            (0, "ann")
        } else {
            (1, "nobody")
        };
        let address = format!("10.2.{guess}.1");
        let begun = Instant::now();
        let before = processor_time();
        let refused = node
            .access
            .sign_in(name, secret("wrong again"), from(&address))
            .await
            .unwrap_err();
        took[known].push(begun.elapsed());
        worked[known].push(processor_time() - before);
        std::assert_matches!(refused, SignInError::WrongNameOrPassword);
    }
    let [known, unknown] = worked.map(mean_ms);
    assert!(
        (0.67..1.5).contains(&(known / unknown)),
        "{known:.1} ms and {unknown:.1} ms of a processor"
    );
    let [known, unknown] = took.map(mean_ms);
    eprintln!(
        "a wrong password takes {known:.1} ms for a known name, {unknown:.1} ms for an unknown one"
    );
    assert_speed(
        (0.67..1.5).contains(&(known / unknown)),
        format!("{known:.1} ms and {unknown:.1} ms"),
    );
}

#[tokio::test]
async fn the_first_run_is_on_the_terminal_and_the_owner_helps_people_in() {
    let dir = tempfile::tempdir().unwrap();
    let server = support::Node::start(&dir.path().join("data")).await;
    let owner = |words: &[&str]| {
        let mut command = command(dir.path(), words);
        command.env("RINGFORT_DATA", dir.path().join("data"));
        command
    };
    let code = ended(owner(&["claim-code"]));
    let log = server.log();
    let logged = log.lines().find(|line| line.contains(" page=\"")).unwrap();
    assert!(code.code == 0, "{code:?} {logged}");
    assert!(logged.contains(code.out.trim()), "{code:?} {logged}");
    assert!(logged.contains(&server.url().await), "{code:?} {logged}");
    // Only its owner: a token that may do everything does not open it.
    let admin = server.client("ops", &["admin"]).await;
    assert_eq!(
        call(&admin, "GET", "/v1/claim-code", &[], "")
            .await
            .problem(),
        (403, "forbidden".to_owned())
    );

    let mut add = owner(&["user", "add", "ann"]);
    let mut add = add.stdin(Stdio::piped()).spawn().unwrap();
    add.stdin
        .take()
        .unwrap()
        .write_all(b"tall ships at dawn\n")
        .unwrap();
    assert!(add.wait().unwrap().success());
    let closed = ended(owner(&["claim-code"]));
    assert!(closed.code == 66, "{closed:?}");
    assert_eq!(
        ended(owner(&["claim-code", "--json"])).json()["code"],
        serde_json::Value::Null
    );

    let link = ended(owner(&["user", "link", "ann", "--ttl", "1h"]));
    let path = link.out.trim().strip_prefix(&server.url().await).unwrap();
    assert!(path.starts_with("/sign-in/link/"), "{link:?}");
    assert!(link.err.contains("once"), "{link:?}");
    assert_eq!(ended(owner(&["user", "link", "nobody"])).code, 66);
    assert_eq!(
        ended(owner(&["user", "link", "ann", "--ttl", "25h"])).code,
        65
    );
    assert_eq!(
        ended(owner(&[
            "user",
            "add",
            "kiosk",
            "--no-password",
            "--scope",
            "data"
        ]))
        .code,
        0
    );
    let users = ended(owner(&["user", "ls", "--json"])).json();
    assert_eq!(
        (
            &users["users"][0]["password"],
            &users["users"][1]["password"]
        ),
        (&true.into(), &false.into())
    );
    assert!(!server.log().contains("tall ships"));
}

#[tokio::test]
async fn a_link_ends_with_its_user_and_with_a_new_password() {
    let dir = tempfile::tempdir().unwrap();
    let open = open_in_process(dir.path()).await;
    let node = open.node.clone();
    let owner = Caller::local();
    let add = async |scope| {
        node.access
            .set_scopes(&owner, "bob", vec![scope])
            .await
            .unwrap()
    };
    let link = async || {
        node.access
            .create_sign_in_link(&owner, "bob", Duration::from_secs(60))
            .await
            .unwrap()
            .code
    };
    add(Scope::Data).await;
    let of_another_bob = link().await;
    node.access.remove_user(&owner, "bob").await.unwrap();
    add(Scope::Admin).await;
    std::assert_matches!(
        node.access
            .sign_in_with_link(of_another_bob.reveal(), None)
            .await,
        Err(SignInError::WrongCode)
    );
    let before = link().await;
    node.access
        .set_password(&owner, "bob", secret("tall ships at dawn"))
        .await
        .unwrap();
    std::assert_matches!(
        node.access.sign_in_with_link(before.reveal(), None).await,
        Err(SignInError::WrongCode)
    );
    assert!(
        node.access
            .sign_in_with_link(link().await.reveal(), None)
            .await
            .is_ok()
    );
    assert!(
        node.access
            .set_password(&owner, "carl", secret("tall ships at dawn"))
            .await
            .is_err()
    );
    close(open).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sign_in_under_a_clock_far_ahead_ends_no_other_session_and_does_not_outlast_that_clock() {
    let cluster = support::cluster::Cluster::start(3).await;
    let sign_in = async |node: usize| {
        let user = serde_json::json!({ "user": "dev" });
        let link = support::api::ask(&cluster.owner(node), "POST", "sign-in-links", user)
            .await
            .json();
        let mut browser = Browser {
            client: support::client(&cluster.urls()[node], None),
            cookie: String::new(),
        };
        browser.keep_cookie(&browser.get(link["path"].as_str().unwrap()).await);
        browser
    };
    let other = sign_in(0).await;

    cluster.cut("clock=31536000@2");
    support::queues::until_alarm(&cluster.owner(1), "clock_skew", true).await;
    let ahead = sign_in(1).await;
    assert_eq!(
        (other.get("/").await.status, ahead.get("/").await.status),
        (200, 200)
    );

    cluster.cut("");
    eventually("the end of that session", async || {
        (ahead.get("/").await.status == 303).then_some(())
    })
    .await;
    assert_eq!(other.get("/").await.status, 200);
}
