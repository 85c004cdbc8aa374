//! Judges what must never happen in a life, by the answers that the observer has got. Pure.

use crate::nemesis::judge::{self, Check, Finding, Period};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

/// So many unanswered questions in a row are a gap.
const GAP: usize = 2;

/// One ARP or NDP request for a VIP.
#[derive(Clone, Debug)]
pub struct Question {
    /// Time since the start of the run.
    pub at: Duration,
    pub answered_by: Vec<String>,
}

/// What the plan has done that matters for the verdict.
#[derive(Default)]
pub struct Record {
    /// When each former member was switched off.
    pub removals: BTreeMap<String, Duration>,
    pub intrusions: Vec<Intrusion>,
    /// Times in which only changes were made that must cost no gap.
    pub gapless: Vec<Range<Duration>>,
}

/// The documented exception: in a split and shortly after it, a former partner with another secret
/// may answer.
pub struct Intrusion {
    pub machine: String,
    pub time: Range<Duration>,
}

impl Record {
    pub fn judge(&self, ip: IpAddr, questions: &[Question]) -> Vec<Finding> {
        let unexcused: Vec<Question> =
            questions.iter().map(|question| self.without_intruder(question)).collect();

        let findings = [
            judge::doubles(ip, &periods(&unexcused)),
            self.find_former_member(ip, &unexcused),
            self.find_gap(ip, questions),
        ];
        findings.into_iter().flatten().collect()
    }

    fn without_intruder(&self, question: &Question) -> Question {
        let mut question = question.clone();
        for intrusion in &self.intrusions {
            if intrusion.time.contains(&question.at) {
                question.answered_by.retain(|machine| *machine != intrusion.machine);
            }
        }
        question
    }

    fn find_former_member(&self, ip: IpAddr, questions: &[Question]) -> Option<Finding> {
        questions.iter().find_map(|Question { at, answered_by }| {
            let is_removed =
                |machine: &&String| self.removals.get(*machine).is_some_and(|since| at > since);
            let machine = answered_by.iter().find(is_removed)?;
            let text = format!("{machine} was removed, but answered for {ip} at {at:.2?}");
            Some(Check::StaysOut.fails(text))
        })
    }

    fn find_gap(&self, ip: IpAddr, questions: &[Question]) -> Option<Finding> {
        let is_missed = |question: &Question| {
            let must_be_answered = self.gapless.iter().any(|time| time.contains(&question.at));
            must_be_answered && question.answered_by.is_empty()
        };
        let gap = questions.windows(GAP).find(|row| row.iter().all(is_missed))?;
        let text = format!("nothing had failed, but nobody answered for {ip} at {:.2?}", gap[0].at);
        Some(Check::Stays.fails(text))
    }
}

/// Joins the questions in a row that the same machines have answered.
pub fn periods(questions: &[Question]) -> Vec<Period> {
    let period = |row: &[Question]| Period {
        from: row[0].at,
        questions: row.len(),
        holders: row[0].answered_by.clone(),
    };
    questions.chunk_by(|a, b| a.answered_by == b.answered_by).map(period).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use lab::secs;

    /// Each entry says who has answered the question of one second.
    fn failed_checks(record: &Record, answers: &[&str]) -> Vec<Check> {
        let question = |(names, second): (&&str, u64)| Question {
            at: secs(second),
            answered_by: names.split_whitespace().map(str::to_owned).collect(),
        };
        let questions: Vec<Question> = answers.iter().zip(0..).map(question).collect();
        let findings = record.judge(crate::nemesis::setup::v4(100), &questions);
        findings.iter().map(|finding| finding.check).collect()
    }

    #[test]
    fn only_the_intruder_is_excused_and_only_for_its_time() {
        let record = Record {
            removals: BTreeMap::from([("n2".to_owned(), secs(0))]),
            intrusions: vec![Intrusion { machine: "n2".to_owned(), time: secs(1)..secs(2) }],
            gapless: Vec::new(),
        };
        assert_eq!(failed_checks(&record, &["n2", "n1 n2", "n1"]), []);
        assert_eq!(failed_checks(&record, &["n2", "n1 n3", "n1"]), [Check::OneHolder]);
        assert_eq!(failed_checks(&record, &["n2", "n1", "n2"]), [Check::StaysOut]);
    }

    #[test]
    fn a_gap_only_counts_while_nothing_has_failed() {
        let record = Record { gapless: vec![secs(0)..secs(3)], ..Record::default() };
        assert_eq!(failed_checks(&record, &["n1", "", "", "n1"]), [Check::Stays]);
        assert_eq!(failed_checks(&record, &["n1", "n1", "n1", "", ""]), []);
    }
}
