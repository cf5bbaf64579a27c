//! The account for which a client of the local socket acts, and its form in the headers of a request.

use grpc::tokens::LOGIN_PREFIX;
use schema::access::login::Stamp;

/// In [`super::CALLER_HEADER`], this precedes the value of [`grpc::tokens::CALLER_HEADER`].
const TOKEN_PREFIX: &str = "token/";

/// Whose rights a request from the local socket has. It lacks `Debug`, because a stamp is a secret.
#[derive(PartialEq, Eq)]
pub enum Account {
    /// The client's own, which are those of root. The name is only for the logs.
    Local(String),
    /// Those of the API token with this name.
    Token(String),
    /// Those of the user whose login has this stamp.
    Login(Stamp),
}

impl Account {
    /// Parses [`grpc::tokens::CALLER_HEADER`]. A malformed value yields a token that cannot exist, and never root.
    pub fn from_token_header(text: &str) -> Account {
        let mut stamp = Stamp::default();
        match text.strip_prefix(LOGIN_PREFIX).map(|digits| hex::decode_to_slice(digits, &mut stamp)) {
            Some(Ok(())) => Account::Login(stamp),
            Some(Err(_)) => Account::Token(String::new()),
            None => Account::Token(text.into()),
        }
    }

    /// Parses [`super::CALLER_HEADER`], which only another metad may send.
    pub fn from_forwarded(text: &str) -> Account {
        text.strip_prefix(TOKEN_PREFIX)
            .map_or_else(|| Account::Local(text.into()), Account::from_token_header)
    }

    /// Returns the value for [`super::CALLER_HEADER`].
    pub fn to_forwarded(&self) -> String {
        match self {
            Account::Local(name) => name.clone(),
            Account::Token(name) => format!("{TOKEN_PREFIX}{name}"),
            Account::Login(stamp) => format!("{TOKEN_PREFIX}{LOGIN_PREFIX}{}", hex::encode(stamp)),
        }
    }

    /// Returns whether the account needs no credential. Only the leader can tell whether any other is valid.
    pub fn is_local(&self) -> bool {
        matches!(self, Account::Local(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_is_the_same_after_it_was_forwarded() {
        for account in [Account::Local("root".into()), Account::Token("root".into()), Account::Login([7; 32])]
        {
            let header = account.to_forwarded();
            assert!(Account::from_forwarded(&header) == account, "{header}");
        }
    }

    #[test]
    fn a_malformed_token_header_is_neither_root_nor_a_login() {
        for text in ["", "login:", "login:07", "token/"] {
            let header = Account::from_token_header(text).to_forwarded();
            assert!(matches!(Account::from_forwarded(&header), Account::Token(_)), "{text}");
        }
    }
}
