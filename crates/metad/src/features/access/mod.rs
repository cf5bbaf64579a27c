//! Issues and revokes credentials, on the leader. [`crate::access`] checks them.
//!
//! - [`issuer`] is the certificate authority, and [`certificates`] has its calls.
//! - [`grants`] lets users open volumes with NBD over TCP.
//! - [`login`] verifies and changes the users' logins.
//! - [`settings`] manages the API tokens.

mod certificates;
mod grants;
pub mod issuer;
pub mod login;
pub mod revocation;
pub mod settings;
mod staleness;

use crate::rpc::routes::Routes;

pub fn register(routes: &mut Routes) {
    certificates::register(routes);
    grants::register(routes);
    login::register(routes);
    settings::register(routes);
}
