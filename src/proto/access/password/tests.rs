//! Tests which passwords are accepted and which are refused.

use crate::access::password::{COMMON_PASSWORDS, check};

#[test]
fn common_passwords_are_refused_even_with_affixes_or_lookalikes() {
    for password in [
        "password",
        "Password1",
        "P@ssw0rd",
        "passw0rd2026!",
        "QWERTY123",
        "12345678",
        "iloveyou!",
        "Welcome2026",
        "admin123",
        "!administrator!",
        "letmein99",
        "1q2w3e4r",
        "Summer2026!",
        "changeme",
        "trustno1",
        "kennwort",
    ] {
        let message = check("ann", password).expect_err(password).to_string();
        assert!(!message.contains(password), "{password}: {message}");
        assert!(message.contains("tried first"), "{password}: {message}");
    }
}

#[test]
fn repetitions_and_keyboard_sequences_are_refused() {
    for password in [
        "aaaaaaaaaaaa",
        "abababababab",
        "xyzxyzxyz",
        "hjklhjklhjkl",
        "lkjhgfdsa",
        "987654321abcd",
        "mnbvcxz1234",
        "77777777",
    ] {
        assert!(check("ann", password).is_err(), "{password}");
    }
}

#[test]
fn passwords_made_of_the_user_or_product_name_are_refused() {
    for password in [
        "ringfort",
        "Ringfort1",
        "ringfortringfort",
        "Annabel7",
        "annabel-ringfort",
        "ringfort2026",
    ] {
        assert!(check("annabel", password).is_err(), "{password}");
    }
    assert_eq!(check("annabel", "annabel plays the tuba"), Ok(()));
    assert_eq!(
        check("a", "a door of old oak"),
        Ok(()),
        "a short name is in every sentence"
    );
}

#[test]
fn the_minimum_length_is_in_characters_and_the_maximum_in_bytes() {
    assert!(check("ann", "k7#Qz1m").is_err());
    assert_eq!(check("ann", "k7#Qz1mv"), Ok(()));
    assert_eq!(check("ann", "żółć gęślą"), Ok(()));
    let longest_password: String = (0..128).map(|i| format!("{:02x}", i * 37 % 251)).collect();
    assert_eq!(
        (longest_password.len(), check("ann", &longest_password)),
        (256, Ok(()))
    );
    assert!(check("ann", &(longest_password + "x")).is_err());
    for password in [
        "correct horse",
        "long enough",
        "tall ships at dawn",
        "vK9-pQ2-xR7",
        "Tr0ub4dor&3",
    ] {
        assert_eq!(check("ann", password), Ok(()), "{password}");
    }
}

#[test]
fn the_list_of_common_passwords_is_sorted_and_lowercase() {
    let lines: Vec<&str> = COMMON_PASSWORDS
        .lines()
        .filter(|line| !line.starts_with('#'))
        .collect();
    assert!(lines.len() > 500);
    assert!(lines.is_sorted());
    assert!(
        lines
            .iter()
            .all(|line| !line.is_empty() && *line == line.to_lowercase())
    );
}
