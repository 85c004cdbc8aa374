//! What the two peers of a connection may see. Without a move or a stop, a direct connection keeps
//! these rules too.
use super::peer::{Report, StreamEnd};
use super::plans::{Ending, Event, Plan, Plans};
use lab::secs;
use std::time::Duration;

/// The forwarder takes a peer for a blocked writer if it has sent so much to a side that is gone,
/// and reads nothing for [`BLOCKED_WRITER_TIMEOUT`]. No plan pauses so long, but a busy machine may.
const BLOCKED_WRITER_BYTES: usize = 32 << 10;
const BLOCKED_WRITER_TIMEOUT: Duration = secs(3);
/// A stop waits only this long for an unfinished upload.
const UNFINISHED_DELIVERY_TIME: Duration = secs(3);

/// All that is known about a connection that has ended.
#[derive(Debug)]
pub struct Outcome {
    pub plans: Plans,
    pub client: Report,
    pub server: Report,
    /// How long the move or the stop has taken.
    pub event_time: Duration,
}

impl Outcome {
    pub fn list_upload_faults(&self) -> Vec<&'static str> {
        let Self { plans, client, server, .. } = self;

        // A reset can hide the FIN before it.
        let is_finished = client.is_finished && plans.client.ending == Ending::Fin;
        let is_dialogue = server.sent > 0;
        let is_late =
            matches!(plans.event, Event::Stop(_)) && self.event_time >= UNFINISHED_DELIVERY_TIME;
        let may_lose_data = plans.event.cuts() && !is_finished && (is_dialogue || is_late);

        let mut faults = self.list_faults(&plans.client, client, server, may_lose_data);
        if is_finished && server.end == Some(StreamEnd::Reset) && !seemed_blocked(server) {
            faults.push("a finished upload ends without its FIN");
        }
        faults
    }

    pub fn list_download_faults(&self) -> Vec<&'static str> {
        let Self { plans, client, server, .. } = self;
        let may_lose_data = plans.event.cuts() && client.end == Some(StreamEnd::Reset);
        self.list_faults(&plans.server, server, client, may_lose_data)
    }

    /// Returns what is wrong with the direction in which `sender` follows `plan`.
    fn list_faults(
        &self,
        plan: &Plan,
        sender: &Report,
        reader: &Report,
        may_lose_data: bool,
    ) -> Vec<&'static str> {
        let has_fin = reader.end == Some(StreamEnd::Fin);
        let has_all = reader.received == sender.sent;
        let is_prefix = !reader.has_wrong_bytes && reader.received <= sender.sent;

        let has_lost_data = reader.end.is_some() && reader.received < sender.acknowledged;
        let may_lose_data = may_lose_data || seemed_blocked(reader);

        let was_reset = sender.end == Some(StreamEnd::Reset) || sender.write_error.is_some();
        let has_closed = sender.has_sent_fin || !(plan.ending.resets() || was_reset);

        let Plans { client, server, event } = &self.plans;
        let nobody_cuts =
            client.ending.reads_to_the_end() && server.ending.reads_to_the_end() && !event.cuts();
        let is_whole = has_fin && has_all && sender.write_error.is_none();

        let rules = [
            (!is_prefix, "what has arrived was never sent"),
            (reader.has_hung, "a peer hangs"),
            (has_fin && !(has_all && has_closed), "a cut stream ends with a FIN"),
            (has_lost_data && !may_lose_data, "acknowledged data is lost"),
            (nobody_cuts && !is_whole, "a stream that nobody has cut is broken"),
        ];
        rules.into_iter().filter(|(is_broken, _)| *is_broken).map(|(_, fault)| fault).collect()
    }
}

fn seemed_blocked(reader: &Report) -> bool {
    reader.sent >= BLOCKED_WRITER_BYTES && reader.took >= BLOCKED_WRITER_TIMEOUT
}
