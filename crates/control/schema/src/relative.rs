//! Clones and parents, and their names in messages.

use crate::v1::Relative;
use proto::BranchId;
use std::fmt;

impl Relative {
    /// Returns the current state of the volume that has this name.
    #[must_use]
    pub fn named(name: impl Into<String>) -> Relative {
        Relative { name: name.into(), ..Relative::default() }
    }

    /// Returns the stand-in for a volume outside the caller's project.
    #[must_use]
    pub fn outside_project() -> Relative {
        Relative { hidden: true, ..Relative::default() }
    }

    /// Returns the name under which the caller can look the volume up, if there is one.
    #[must_use]
    pub fn live_name(&self) -> Option<&str> {
        let is_listed = !self.hidden && !self.in_trash && self.found_branch.is_none();
        is_listed.then_some(self.name.as_str())
    }
}

impl fmt::Display for Relative {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.hidden {
            return f.write_str("(outside the project)");
        }
        f.write_str(&self.name)?;
        if let Some(snapshot) = &self.snapshot {
            write!(f, "@{snapshot}")?;
        } else if let Some(branch) = self.replaced_branch {
            write!(f, " ({}, before a rollback)", BranchId(branch))?;
        }
        if let Some(branch) = self.found_branch {
            write!(f, " ({}, not adopted)", BranchId(branch))?;
        }
        if self.in_trash {
            f.write_str(" (in the trash)")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_does_not_lead_to_the_relative_has_a_remark() {
        let live = || Relative::named("v");
        for (relative, text, name) in [
            (live(), "v", Some("v")),
            (Relative { snapshot: Some("s".into()), replaced_branch: Some(3), ..live() }, "v@s", Some("v")),
            (Relative { replaced_branch: Some(3), ..live() }, "v (b3, before a rollback)", Some("v")),
            (Relative { snapshot: Some("s".into()), in_trash: true, ..live() }, "v@s (in the trash)", None),
            (Relative { found_branch: Some(3), ..live() }, "v (b3, not adopted)", None),
            (Relative::outside_project(), "(outside the project)", None),
        ] {
            assert_eq!(relative.to_string(), text);
            assert_eq!(relative.live_name(), name);
        }
    }
}
