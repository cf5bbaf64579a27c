//! Handles the requests to create, resize, reconnect and flatten volumes.

use crate::core::branches::chunks::Chunks;
use crate::core::branches::rows::Class;
use crate::core::calls::admin::ShrinkOptions;
use crate::core::calls::lookup::find_volume;
use crate::core::commands::command::{Op, Plan};
use crate::core::commands::validate::{check_chunk_shift, check_copies, check_size};
use crate::features::projects::{self, Config, Contents};
use crate::service::Service;
use crate::state::MetaState;
use proto::control::WatchUpdate;
use proto::{Geometry, NodeId};
use schema::refusal::AdminRefusal;

impl Service {
    pub(crate) fn create(
        &self,
        state: &MetaState,
        name: String,
        geometry: Geometry,
        class: Class,
        prefer: Option<NodeId>,
        config: &Config,
    ) -> Result<Op, AdminRefusal> {
        state.check_new_name(&name)?;
        check_size(geometry.size)?;
        check_chunk_shift(geometry.chunk_shift)?;
        check_copies(class.copies, class.min_in_sync)?;
        let resolved = state.resolve_new(&name, config, Some(class), None)?;
        let geometry = Geometry {
            chunk_shift: resolved.chunk_shift(config).unwrap_or(geometry.chunk_shift),
            ..geometry
        };
        // No plan is needed if `apply` will refuse. The refusal is left to `apply`, which recognizes
        // duplicate requests.
        let plan = if state.header().cluster.is_none() || state.volume_named(&name).is_some() {
            Plan::default()
        } else {
            self.plan(
                state,
                resolved.class,
                geometry.chunks(),
                geometry.chunk_shift,
                prefer,
                &state.new_destination(&name, &resolved),
            )?
        };
        let contents = Contents::Empty { chunk_shift: geometry.chunk_shift };
        Ok(projects::calls::creation(state, name, geometry.size, contents, plan, resolved))
    }

    pub(crate) fn grow(&self, state: &MetaState, name: &str, by: u64) -> Result<Op, AdminRefusal> {
        let branch = state.volumes()[&find_volume(state, name)?].branch;
        self.resize(state, name, state.branches()[&branch].geometry.size.saturating_add(by), None)
    }

    pub(crate) fn resize(
        &self,
        state: &MetaState,
        name: &str,
        size: u64,
        shrink: Option<ShrinkOptions>,
    ) -> Result<Op, AdminRefusal> {
        check_size(size)?;
        let volume = find_volume(state, name)?;
        let branch = state.volumes()[&volume].branch;
        let row = &state.branches()[&branch];
        let from = row.geometry.size;
        if let Some(ShrinkOptions { discard }) = shrink.filter(|_| size < from) {
            return Ok(Op::VolumeShrink { volume, branch, from, to: size, discard });
        }
        let geometry = Geometry { size, ..row.geometry };
        let existing = state.chunks(branch).map_or(0, Chunks::count);
        let added = geometry.chunks().saturating_sub(existing);
        let plan = match added {
            0 => Plan::default(),
            n => {
                let class = Class { min_in_sync: row.min_in_force, ..row.class };
                self.plan(state, class, n, geometry.chunk_shift, None, &state.destination(volume))?
            }
        };
        Ok(Op::VolumeResize { volume, from, to: size, plan })
    }

    /// Tells the guest's node to make its clients reconnect. Returns true if that was sent or there is no
    /// guest, and false if the session does not know the current size yet or its node is not watching.
    pub(crate) fn reconnect(&mut self, state: &MetaState, name: &str) -> Result<bool, AdminRefusal> {
        let volume = find_volume(state, name)?;
        let branch = state.volumes()[&volume].branch;
        let row = &state.branches()[&branch];
        let Some(session) = row.guest() else { return Ok(true) };
        let size_known = self.session_status(branch, row).is_some_and(|s| s.size == row.geometry.size);
        if !size_known || !self.watch.is_watched(session.node) {
            return Ok(false);
        }
        self.push(session.node, WatchUpdate::Reconnect { branch });
        Ok(true)
    }
}

pub(crate) fn flatten(state: &MetaState, name: &str) -> Result<Op, AdminRefusal> {
    let volume = find_volume(state, name)?;
    Ok(Op::Flatten { volume, branch: state.volumes()[&volume].branch })
}
