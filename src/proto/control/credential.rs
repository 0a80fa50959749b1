//! A credential identifies the token, session or device that authenticated a request. The server
//! uses it to recheck the authorization of a long-running request.

use std::sync::Arc;

use crate::access::fleet::Device;
use crate::access::scope::Scope;
use crate::control::{SessionKey, State};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Credential {
    /// A token, identified by its id. Unlike a name, an id is never reused.
    Token(u64),
    /// A user's session, and the scopes (permissions) that the user had when the request began.
    Session(SessionKey, Arc<[Scope]>),
    Device(Arc<Device>),
}

impl Credential {
    /// Returns the credential's current scopes, or `None` if the credential is revoked or expired.
    pub fn scopes<'s>(&self, state: &'s State, now_ms: u64) -> Option<&'s [Scope]> {
        match self {
            Self::Token(id) => {
                let token = state.tokens.get(id)?;
                token
                    .is_valid_at(now_ms)
                    .then_some(token.rights.scopes.as_slice())
            }
            Self::Device(device) => state
                .check_device(device, now_ms)
                .ok()
                .map(|()| device.definition.scopes()),
            Self::Session(key, _) => {
                let session = state
                    .sessions
                    .get(key)
                    .filter(|session| session.is_valid_at(now_ms))?;
                Some(&state.users.get(&session.user)?.scopes)
            }
        }
    }

    /// Whether the credential still allows everything that it allowed when the request began.
    pub fn still_grants_initial_scopes(&self, state: &State, now_ms: u64) -> bool {
        self.scopes(state, now_ms)
            .is_some_and(|current_scopes| match self {
                Self::Token(_) | Self::Device(_) => true,
                Self::Session(_, initial_scopes) => {
                    current_scopes.contains(&Scope::Admin)
                        || initial_scopes
                            .iter()
                            .all(|scope| current_scopes.contains(scope))
                }
            })
    }
}
