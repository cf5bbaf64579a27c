//! The way into the dashboard of a new cluster, which has no default password.

use client::control::{Control, Rpc};
use grpc::v1;
use std::io::IsTerminal;

/// Names the command that creates an invitation.
pub const HINT: &str =
    "For a link that logs you in to the dashboard, run: blockctl user invite NAME --role admin";

/// Returns the text that tells an administrator how to log in. With `invite`, it tries to invite the user `admin`,
/// but only if standard output is a terminal. Otherwise the link's secret could end up in a script's log.
pub async fn instructions(control: &Control, invite: bool) -> String {
    if invite && std::io::stdout().is_terminal() {
        let request = v1::InviteUserRequest { name: "admin".into(), role: "admin".into(), reset: false };
        if let Ok(link) = control.call(request, Rpc::invite_user).await {
            return format!("Open the dashboard within 24 hours, and choose a password:\n\n    {link}");
        }
    }
    HINT.into()
}
