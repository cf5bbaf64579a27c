//! The way into the dashboard of a new cluster, which has no default password.

use api::v1;
use client::control::{Control, ControlError, Rpc};
use proto::ErrorCode;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

/// How long to wait for a new cluster to reach its feature level.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Names the command that creates an invitation.
pub const HINT: &str =
    "For a link that logs you in to the dashboard, run: blockctl user invite NAME --role admin";

/// Returns the text that tells an administrator how to log in. With `invite`, it tries to invite the user `admin`,
/// but only if standard output is a terminal. Otherwise the link's secret could end up in a script's log.
pub async fn instructions(control: &Control, invite: bool) -> String {
    let invite = invite && std::io::stdout().is_terminal();
    let deadline = Instant::now() + TIMEOUT;
    while invite && Instant::now() < deadline {
        let request = v1::InviteUserRequest { name: "admin".into(), role: "admin".into(), reset: false };
        match control.call(request, Rpc::invite_user).await {
            Ok(link) => {
                return format!("Open the dashboard within 24 hours, and choose a password:\n\n    {link}");
            }
            Err(ControlError::Refused(refusal))
                if refusal.error_code() == ErrorCode::FEATURE_LEVEL_TOO_LOW =>
            {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            Err(_) => break,
        }
    }
    HINT.into()
}
