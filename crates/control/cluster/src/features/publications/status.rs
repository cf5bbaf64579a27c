//! The view of a publication.

use crate::stored::Publication;
use schema::v1;

pub(crate) fn publication(publication: Publication) -> v1::Publication {
    let target = publication.target().map(|target| v1::MigrationTarget {
        host: target.host.clone(),
        mapping: target.claim.mapping,
        ticket: target.claim.ticket,
        node: target.node.map_or(0, |node| node.0),
    });
    let Publication { hosts, read_only, round, claim, migration, revision } = publication;
    let (mapping, ticket) = claim.map_or((0, 0), |claim| (claim.mapping, claim.ticket));
    v1::Publication {
        hosts: hosts.into_iter().collect(),
        read_only,
        round: round.0,
        revision: revision.0,
        mapping,
        ticket,
        migratable: migration.is_some(),
        target,
    }
}
