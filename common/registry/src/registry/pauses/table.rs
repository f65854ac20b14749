//! The refusals of passwords, and what they mean for the next login. It has no clock and no I/O.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

/// The pause after the second refusal. The first has none, because it may be a fault of the registry.
const FIRST_PAUSE: Duration = Duration::from_secs(10);
const MAX_PAUSE: Duration = Duration::from_secs(300);
/// After this long without another, a refusal no longer counts.
const FORGOTTEN: Duration = Duration::from_secs(3600);
/// The callers of a mirror can cause any number of refusals. The oldest are dropped.
const MAX_RECORDS: usize = 1024;
/// The repository of a refusal that concerns the login itself.
const LOGIN: &str = "";

/// One credential at one server.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Account {
    /// A hash of the credential.
    pub(super) mark: String,
    /// The token service, or the host that asks for the password itself.
    pub(super) server: String,
}

/// What a login is for.
#[derive(Debug, Clone)]
pub(super) struct Subject {
    pub(super) account: Account,
    pub(super) repository: String,
    /// That of the blob or manifest.
    pub(super) path: String,
}

/// What a pause covers in its repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::registry) enum Extent {
    /// Only the replacement of a token that has not expired: a 404 may hide a blob, and may be true.
    Renewals,
    /// The blob or manifest at this path.
    Object(String),
    All,
}

/// What to do about a login.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Plan {
    /// No refusal is known.
    Send,
    /// The pause is over.
    Retry,
    /// A login without a repository goes first, and shows whether the password or only a permission is at fault.
    Check,
    /// The password is not sent for this long.
    Withhold(Duration),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    account: Account,
    repository: String,
    extent: Extent,
    /// The refusals in a row.
    count: u32,
    at: SystemTime,
    pause: Duration,
}

impl Record {
    fn is(&self, account: &Account, repository: &str) -> bool {
        self.account == *account && self.repository == repository
    }

    /// Returns none if it is forgotten, or if the clock was set back.
    fn age(&self, now: SystemTime) -> Option<Duration> {
        now.duration_since(self.at).ok().filter(|age| *age < FORGOTTEN)
    }

    fn left(&self, now: SystemTime) -> Duration {
        self.age(now)
            .map_or(Duration::ZERO, |age| self.pause.saturating_sub(age))
    }

    fn covers(&self, path: &str) -> bool {
        match &self.extent {
            Extent::Renewals => false,
            Extent::Object(refused) => refused == path,
            Extent::All => true,
        }
    }
}

/// The oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Table(Vec<Record>);

impl Table {
    fn find(&self, account: &Account, repository: &str, now: SystemTime) -> Option<&Record> {
        let found = self.0.iter().find(|record| record.is(account, repository));
        found.filter(|record| record.age(now).is_some())
    }

    fn covering(&self, subject: &Subject, now: SystemTime) -> impl Iterator<Item = &Record> {
        [LOGIN, subject.repository.as_str()]
            .into_iter()
            .filter_map(move |repository| self.find(&subject.account, repository, now))
            .filter(|record| record.covers(&subject.path))
    }

    pub(super) fn plan(&self, subject: &Subject, now: SystemTime) -> Plan {
        let Some(left) = self.covering(subject, now).map(|record| record.left(now)).max() else {
            return Plan::Send;
        };
        if !left.is_zero() {
            return Plan::Withhold(left);
        }
        // The two kinds take turns, because a server may refuse every login without a repository.
        match self.find(&subject.account, LOGIN, now) {
            Some(login) if login.count % 2 == 1 => Plan::Check,
            _ => Plan::Retry,
        }
    }

    /// Returns for how long a mirror does not get the password of `subject`, which it would pass on. That outlasts the
    /// pause, so that the next try goes to the registry alone.
    pub(super) fn left_for_mirrors(&self, subject: &Subject, now: SystemTime) -> Duration {
        let left = |record: &Record| Some((record.pause + FIRST_PAUSE).saturating_sub(record.age(now)?));
        self.covering(subject, now).filter_map(left).max().unwrap_or_default()
    }

    pub(super) fn pauses_renewals(&self, subject: &Subject, now: SystemTime) -> bool {
        self.find(&subject.account, &subject.repository, now)
            .is_some_and(|record| record.extent == Extent::Renewals && !record.left(now).is_zero())
    }

    pub(super) fn has_refused_login(&self, account: &Account, now: SystemTime) -> bool {
        self.find(account, LOGIN, now).is_some()
    }

    pub(super) fn has_refused_repository(&self, subject: &Subject, now: SystemTime) -> bool {
        self.find(&subject.account, &subject.repository, now).is_some()
    }

    pub(super) fn has_pause(&self, now: SystemTime) -> bool {
        self.0.iter().any(|record| !record.left(now).is_zero())
    }

    /// Counts a refusal against the login itself, until a check shows otherwise. Returns the pause that begins.
    pub(super) fn refuse_login(&mut self, account: &Account, sent: SystemTime, now: SystemTime) -> Duration {
        self.refuse(account, LOGIN, Extent::All, sent, now)
    }

    /// Counts a refusal in one repository. Returns the pause that begins.
    pub(super) fn refuse_repository(
        &mut self,
        subject: &Subject,
        extent: Extent,
        sent: SystemTime,
        now: SystemTime,
    ) -> Duration {
        self.refuse(&subject.account, &subject.repository, extent, sent, now)
    }

    fn refuse(
        &mut self,
        account: &Account,
        repository: &str,
        extent: Extent,
        sent: SystemTime,
        now: SystemTime,
    ) -> Duration {
        let earlier = self.find(account, repository, now);
        // Requests that were in flight together count once.
        if earlier.is_some_and(|earlier| earlier.at > sent) {
            return Duration::ZERO;
        }
        let extent = match (earlier.map(|earlier| &earlier.extent), extent) {
            (Some(Extent::Object(first)), Extent::Object(second)) if *first != second => Extent::All,
            (Some(Extent::All), Extent::Object(_)) => Extent::All,
            (_, extent) => extent,
        };
        let count = earlier.map_or(1, |earlier| earlier.count.saturating_add(1));
        let pause = count.checked_sub(2).map_or(Duration::ZERO, |doublings| {
            FIRST_PAUSE
                .saturating_mul(2_u32.saturating_pow(doublings))
                .min(MAX_PAUSE)
        });

        let record = Record {
            account: account.clone(),
            repository: repository.to_owned(),
            extent,
            count,
            at: now,
            pause,
        };
        self.insert(record, now);
        pause
    }

    fn insert(&mut self, new: Record, now: SystemTime) {
        self.0
            .retain(|record| record.age(now).is_some() && !record.is(&new.account, &new.repository));
        self.0.push(new);
        self.0.drain(..self.0.len().saturating_sub(MAX_RECORDS));
    }

    pub(super) fn accept_login(&mut self, account: &Account, sent: SystemTime) {
        self.0.retain(|record| !record.is(account, LOGIN) || record.at > sent);
    }

    pub(super) fn accept_repository(&mut self, subject: &Subject, sent: SystemTime) {
        self.0
            .retain(|record| !record.is(&subject.account, &subject.repository) || record.at > sent);
    }

    /// Ends the pauses of a credential. Its refusals still count, because it may be wrong at another server.
    pub(super) fn end_pauses(&mut self, mark: &str) {
        for record in self.0.iter_mut().filter(|record| record.account.mark == mark) {
            record.pause = Duration::ZERO;
        }
    }

    /// Returns the refusals of the login itself for one credential, if there are any.
    pub(super) fn logins_of(&self, mark: &str) -> Option<Self> {
        let is_meant = |record: &&Record| record.account.mark == mark && record.repository == LOGIN;
        let records = Vec::from_iter(self.0.iter().filter(is_meant).cloned());
        (!records.is_empty()).then_some(Self(records))
    }

    /// Takes over those of another program's refusals that are more recent.
    pub(super) fn adopt(&mut self, other: Self, now: SystemTime) {
        for record in other.0 {
            let own = self.find(&record.account, &record.repository, now);
            let is_recent = record.age(now).is_some() && own.is_none_or(|own| own.at < record.at);
            if is_recent && record.pause <= MAX_PAUSE {
                self.insert(record, now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Plan::{Check, Retry, Send, Withhold};
    use super::*;

    fn subject(mark: &str, repository: &str, path: &str) -> Subject {
        Subject {
            account: Account {
                mark: mark.to_owned(),
                server: "registry".to_owned(),
            },
            repository: repository.to_owned(),
            path: path.to_owned(),
        }
    }

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    fn withhold(seconds: u64) -> Plan {
        Withhold(Duration::from_secs(seconds))
    }

    /// Returns a table in which the login of `old` was refused twice, at second 100.
    fn paused() -> (Table, Subject) {
        let mut table = Table::default();
        let old = subject("old", "a", "1");
        for _ in 0..2 {
            table.refuse_login(&old.account, at(100), at(100));
        }
        (table, old)
    }

    #[test]
    fn pause_doubles_from_the_second_refusal_to_five_minutes() {
        let mut table = Table::default();
        let old = subject("old", "a", "1");
        let mut logins = Vec::new();
        for second in 0..1000 {
            while !matches!(table.plan(&old, at(second)), Withhold(_)) {
                table.refuse_login(&old.account, at(second), at(second));
                logins.push(second);
            }
        }
        assert_eq!(logins, [0, 0, 10, 30, 70, 150, 310, 610, 910]);
    }

    #[test]
    fn pause_of_a_login_covers_all_its_repositories_and_no_other_password() {
        let (table, _) = paused();
        assert_eq!(table.plan(&subject("old", "b", "2"), at(101)), withhold(9));
        assert_eq!(table.plan(&subject("old", "b", "2"), at(110)), Retry);
        assert_eq!(table.plan(&subject("new", "a", "1"), at(101)), Send);
    }

    #[test]
    fn requests_in_flight_count_once_and_end_no_later_refusal() {
        let mut table = Table::default();
        let old = subject("old", "a", "1");
        for second in 1..9 {
            table.refuse_login(&old.account, at(0), at(second));
        }
        table.accept_login(&old.account, at(0));
        assert_eq!(table.plan(&old, at(9)), Check);
        table.accept_login(&old.account, at(9));
        assert_eq!(table.plan(&old, at(9)), Send);
    }

    #[test]
    fn pause_in_a_repository_covers_what_was_refused() {
        let object = |path: &str| Extent::Object(path.to_owned());
        let subjects = [("a", "1"), ("a", "3"), ("b", "1")].map(|(repository, path)| subject("p", repository, path));
        for (refusals, expected) in [
            ([object("1"), object("1")], [withhold(10), Send, Send]),
            ([object("1"), object("2")], [withhold(10), withhold(10), Send]),
            ([Extent::All, Extent::All], [withhold(10), withhold(10), Send]),
            ([Extent::All, Extent::Renewals], [Send; 3]),
        ] {
            let mut table = Table::default();
            for extent in refusals.clone() {
                table.refuse_repository(&subjects[0], extent, at(0), at(0));
            }
            let found = subjects.each_ref().map(|subject| table.plan(subject, at(0)));
            assert_eq!(found, expected, "{refusals:?}");
        }
    }

    #[test]
    fn clock_that_is_set_back_prolongs_no_pause() {
        let (table, old) = paused();
        assert_eq!(table.plan(&old, at(99)), Send);
    }

    #[test]
    fn ended_pause_allows_one_try_and_is_not_adopted_again() {
        let (mut table, old) = paused();
        let of_mirror = table.logins_of("old").unwrap();
        table.end_pauses("old");
        table.adopt(of_mirror, at(101));
        assert_eq!(table.plan(&old, at(101)), Retry);
        table.refuse_login(&old.account, at(101), at(101));
        assert_eq!(table.plan(&old, at(101)), withhold(20));
    }

    #[test]
    fn memory_is_bounded() {
        let mut table = Table::default();
        for number in 0..=MAX_RECORDS {
            table.refuse_login(&subject(&number.to_string(), "a", "1").account, at(0), at(0));
        }
        assert_eq!(table.0.len(), MAX_RECORDS);
    }
}
