//! Where blockd is published. The source names no address, so every value comes from the release workflow's environment.
//!
//! | Variable | Set by | Value |
//! | --- | --- | --- |
//! | `GITHUB_SERVER_URL`, `GITHUB_REPOSITORY` | GitHub Actions | The repository that the workflow runs in |
//! | `BLOCKD_SIGNING_KEY` | `release.yml` | The fingerprint of the signing key, if the repository has one |
//! | `BLOCKD_SITE` | `release.yml` | The URL of the repository's GitHub Pages, if the site is published there |

/// The addresses and the key of a publication. Each is `None` if its variables are unset or empty.
#[derive(Default)]
pub struct Publisher {
    /// The URL of the source repository.
    pub source: Option<String>,
    /// The name of the CSI driver's image, with its registry and without a tag.
    pub image: Option<String>,
    /// The URL of the site with the manual and the APT and Helm repositories, without a final slash.
    pub site: Option<String>,
    /// The fingerprint of the OpenPGP key that signs a final release.
    pub signing_key: Option<String>,
}

impl Publisher {
    /// Reads the variables of this process.
    pub fn from_env() -> Publisher {
        Publisher::from_variables(|name| std::env::var(name).ok())
    }

    fn from_variables(lookup: impl Fn(&str) -> Option<String>) -> Publisher {
        let variable = |name: &str| lookup(name).filter(|value| !value.is_empty());
        let server = variable("GITHUB_SERVER_URL");
        let repository = variable("GITHUB_REPOSITORY");
        Publisher {
            source: server.zip(repository.as_ref()).map(|(server, name)| format!("{server}/{name}")),
            // GitHub allows capital letters in a name, but a registry does not.
            image: repository.map(|name| format!("ghcr.io/{}/blockd-csi", name.to_lowercase())),
            site: variable("BLOCKD_SITE").map(|url| url.trim_end_matches('/').to_owned()),
            signing_key: variable("BLOCKD_SIGNING_KEY"),
        }
    }

    /// Returns the URL at which this version of a source file can be read, if the source is published.
    pub fn source_url(&self, path: &str) -> Option<String> {
        self.source.as_ref().map(|source| format!("{source}/blob/v{}/{path}", env!("CARGO_PKG_VERSION")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_addresses_follow_from_the_repository() {
        let publisher = Publisher::from_variables(|name| match name {
            "GITHUB_SERVER_URL" => Some("https://example.org".into()),
            "GITHUB_REPOSITORY" => Some("Owner/Fork".into()),
            "BLOCKD_SITE" => Some("https://pages.example.org/Fork/".into()),
            _ => None,
        });
        assert_eq!(publisher.source.as_deref(), Some("https://example.org/Owner/Fork"));
        assert_eq!(publisher.image.as_deref(), Some("ghcr.io/owner/fork/blockd-csi"));
        assert_eq!(publisher.site.as_deref(), Some("https://pages.example.org/Fork"));
    }

    #[test]
    fn empty_variables_give_no_address_and_no_key() {
        let Publisher { source, image, site, signing_key } =
            Publisher::from_variables(|_| Some(String::new()));
        assert_eq!([source, image, site, signing_key], [None, None, None, None]);
    }
}
