//! Checks that the encoding of operations, results and records does not change.
//!
//! Logs and snapshots outlive the program that wrote them. `golden/requests.txt` contains one encoded example of each
//! operation, in hexadecimal. `results.txt` and `states.txt` have what the same story produced in version 0.1.
//! `REGENT_UPDATE_GOLDEN=1` adds missing operations and files. From the first release on, existing lines must not
//! change. Until then, delete the files to write them again.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;

use regent_state::{CodecError, Request, State, StateDecoder, decode_applied, encode_applied};

use crate::harness::world::{World, bytes};

/// Contains every operation at least once.
const STORY: &str = "\
init
user alice sessions=4 cpu=2000 memory=1Gi
password alice hash-2
quota alice sessions=5
role alice user
groups alice groups=a,b
token t1 user=alice ttl=1h
token t2 user=alice login=hash-2 ttl=1h
template mine manifest={} create-only stop-after=1h sizes=large,gpu:1,groups:a folders=data:a
delete-template mine
agent dev sessions=5 platform=process region=eu labels=gpu:yes,disk:fast cpu=4000 memory=8Gi host-timeout=9s storage=nfs
connect dev node=2 runtime=r1 sessions=s1:running:1,s2:exited seed=r
capacity dev sessions=6
silent dev over
create s1 command=c1 user=alice tags=a,b idle=30m max=8h platform=process labels=gpu:yes queue cpu=100 memory=64Mi restart=always max-restarts=3 replace persistent
patch s1 tags=c idle=none max=1h if-match=3 key=k1
sent c1
ack c1
complete c1 url=http://localhost metadata={}
report dev s1 running generation=1 reason=fine url=http://a metadata={}
hibernate s1 command=c2
wake s1 command=c3 reason=idle if-match=7
session-overdue s1 command=c4
place s1:c5 s2:c6
command c7 agent=dev session=s1 action=ping expires=5s
fail c7 error=broken retryable run=2
overdue c7
cancel c7
retry c7
acquire jobs holder=me ttl=5s key=k2
release jobs token=5
force-release jobs reason=why
expire jobs token=6 leadership=3/2
acquire jobs holder=me ttl=5s
campaign jobs candidate=one holder=you ttl=9s node=2 start=7 resume=3
withdraw jobs candidate=one node=2 start=7
end jobs lapsed=jobs@40
connect dev replica=two node=2 runtime=r1 sessions=s1:running:1 holds=9
abandon jobs token=9 agent=dev replica=two epoch=5
stop s1 command=c8
drain dev deadline=5m
cordon dev
disconnect dev reason=bye
delete-agent dev force
delete-user alice
revoke t1
token j1 join=node ttl=1h
admit 4 token=j1
moved 4 peer=other:1
remove-member 4 reason=replaced
token j2 join=d* ttl=1h
enrol e1 agent=dev token=j2
raise-level 2
asked transfer=2
correct-time 45s
reserve prod/ user:admin
reserve-no-more prod/
agent dev2
connect dev2
create web command=w1 named manifest={}
access web purpose=exec
revoke-lease jobs reason=why
share web users=admin groups=a
restart web command=w2
update web command=w5 size=large cpu=500 gpu=1
stop-hibernated web command=w6
move web command=w3
end-session web command=w4
has-home dev2 7 old admin demo
home-size dev2 7 1Gi
assign-home old~7 to=admin name=mine
delete-home mine
health dev2 problem=full
host-timeout dev2
lost dev2
provider corp issuer=a secret=s
sign-in corp t9 subject=1 name=carol groups=corp:ops
sign-out corp
link corp user=carol subject=2
delete-provider corp
unfreeze
prune
store 4 machine=m full
prepare-save dev2 7
report-job dev2 7
review-home 7
save-home mine snapshot=one
mirror-deleted 4 7-8-c
review-repositories
retire-member 4
trash-home mine
undelete-home mine name=other
adopt-tombstone 7
store-read one
give-up-store two
recover-admin t10
agent dev3
connect dev3
shutting-down dev3
admit 1
name-first 1 one agent-token=a1
root-token 1 r1
token j3 join=node-replacing:one ttl=1h
join two token=j3 node=b agent-token=a2 replaces=one
token link join=console ttl=5m
redeem link t11
first-keyring
rotate-keys
confirm-keyring 1
browser-access console.test
begin-order
finish-order 7
default-quota sessions=2 cpu=1000 memory=1Gi
renew-login t2
end-renewal t2
refuse-copy dev3 boots=b,a
";

/// Returns the name of the operation. The compiler enforces that new operations are added here.
fn name(request: &Request) -> &'static str {
    use regent_state::Operation as Op;
    match request.operation {
        Op::InitCluster(_) => "InitCluster",
        Op::CreateSession(_) => "CreateSession",
        Op::PatchSession(_) => "PatchSession",
        Op::DeleteSession(_) => "DeleteSession",
        Op::EndSession(_) => "EndSession",
        Op::DeleteHome(_) => "DeleteHome",
        Op::AssignHome { .. } => "AssignHome",
        Op::ReportHomes { .. } => "ReportHomes",
        Op::HibernateSession(_) => "HibernateSession",
        Op::WakeSession(_) => "WakeSession",
        Op::PlaceQueued(_) => "PlaceQueued",
        Op::SessionOverdue { .. } => "SessionOverdue",
        Op::ReportSession(_) => "ReportSession",
        Op::PutTemplate { .. } => "PutTemplate",
        Op::DeleteTemplate { .. } => "DeleteTemplate",
        Op::CreateUser { .. } => "CreateUser",
        Op::DeleteUser { .. } => "DeleteUser",
        Op::SetPassword { .. } => "SetPassword",
        Op::SetRole { .. } => "SetRole",
        Op::SetGroups { .. } => "SetGroups",
        Op::ShareSession { .. } => "ShareSession",
        Op::SetQuota { .. } => "SetQuota",
        Op::CreateToken(_) => "CreateToken",
        Op::DeleteToken { .. } => "DeleteToken",
        Op::RegisterAgent(_) => "RegisterAgent",
        Op::DeleteAgent { .. } => "DeleteAgent",
        Op::SetScheduling { .. } => "SetScheduling",
        Op::AgentConnected(_) => "AgentConnected",
        Op::AgentDisconnected { .. } => "AgentDisconnected",
        Op::AgentCapacity { .. } => "AgentCapacity",
        Op::CreateCommand(_) => "CreateCommand",
        Op::CommandSent { .. } => "CommandSent",
        Op::CommandAcked { .. } => "CommandAcked",
        Op::CommandCompleted { .. } => "CommandCompleted",
        Op::CommandFailed { .. } => "CommandFailed",
        Op::CommandOverdue { .. } => "CommandOverdue",
        Op::CancelCommand { .. } => "CancelCommand",
        Op::RetryCommand { .. } => "RetryCommand",
        Op::AcquireLease { .. } => "AcquireLease",
        Op::ReleaseLease { .. } => "ReleaseLease",
        Op::ForceReleaseLease { .. } => "ForceReleaseLease",
        Op::Unfreeze => "Unfreeze",
        Op::AdoptManifest(_) => "AdoptManifest",
        Op::StoreRead(_) => "StoreRead",
        Op::GiveUpStore(_) => "GiveUpStore",
        Op::AgentShuttingDown(..) => "AgentShuttingDown",
        Op::RecoverAdmin(..) => "RecoverAdmin",
        Op::RefuseCopy(_) => "RefuseCopy",
        Op::Prune => "Prune",
        Op::Campaign(_) => "Campaign",
        Op::Withdraw { .. } => "Withdraw",
        Op::EndLeases { .. } => "EndLeases",
        Op::ReleaseAbandoned { .. } => "ReleaseAbandoned",
        Op::AdmitMember(_) => "AdmitMember",
        Op::MemberMoved { .. } => "MemberMoved",
        Op::RemoveMember { .. } => "RemoveMember",
        Op::EnrolAgent { .. } => "EnrolAgent",
        Op::RaiseFeatureLevel { .. } => "RaiseFeatureLevel",
        Op::AuditedRequest(_) => "AuditedRequest",
        Op::CorrectTime { .. } => "CorrectTime",
        Op::PutProvider(_) => "PutProvider",
        Op::DeleteProvider { .. } => "DeleteProvider",
        Op::LinkAccounts(_) => "LinkAccounts",
        Op::SignOut(_) => "SignOut",
        Op::RenewLogin(_) => "RenewLogin",
        Op::EndRenewal(_) => "EndRenewal",
        Op::SignIn(_) => "SignIn",
        Op::SetLeasePrefix { .. } => "SetLeasePrefix",
        Op::DeleteLeasePrefix { .. } => "DeleteLeasePrefix",
        Op::AccessSession { .. } => "AccessSession",
        Op::RevokeLease { .. } => "RevokeLease",
        Op::RestartSession(_) => "RestartSession",
        Op::MoveSession(_) => "MoveSession",
        Op::HostTimedOut { .. } => "HostTimedOut",
        Op::DeclareAgentLost { .. } => "DeclareAgentLost",
        Op::AgentSilent { .. } => "AgentSilent",
        Op::AgentHealth { .. } => "AgentHealth",
        Op::SetStore { .. } => "SetStore",
        Op::PrepareSave { .. } => "PrepareSave",
        Op::ReportJob { .. } => "ReportJob",
        Op::ReviewHome { .. } => "ReviewHome",
        Op::RequestSave { .. } => "RequestSave",
        Op::TrashHome(_) => "TrashHome",
        Op::UndeleteHome(..) => "UndeleteHome",
        Op::ReportMirror(_) => "ReportMirror",
        Op::ReviewRepositories(_) => "ReviewRepositories",
        Op::RetireMember { .. } => "RetireMember",
        Op::HomeMeasured { .. } => "HomeMeasured",
        Op::JoinMachine(_) => "JoinMachine",
        Op::NameFirstMachine { .. } => "NameFirstMachine",
        Op::CreateRootToken { .. } => "CreateRootToken",
        Op::RedeemLink { .. } => "RedeemLink",
        Op::SetFirstKeyring(..) => "SetFirstKeyring",
        Op::RotateKeys { .. } => "RotateKeys",
        Op::ConfirmKeyring { .. } => "ConfirmKeyring",
        Op::SetBrowserAccess(_) => "SetBrowserAccess",
        Op::BeginOrder { .. } => "BeginOrder",
        Op::FinishOrder(_) => "FinishOrder",
        Op::SetDefaultQuota(_) => "SetDefaultQuota",
        Op::UpdateSession(_) => "UpdateSession",
        Op::StopHibernated(_) => "StopHibernated",
    }
}

/// Number of operations in [`name`].
const VARIANTS: usize = 101;

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap();
        text
    })
}

fn unhex(text: &str) -> Vec<u8> {
    assert!(text.len().is_multiple_of(2), "odd number of hex digits");
    (0..text.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap())
        .collect()
}

#[test]
fn operation_encoding_is_stable() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/requests.txt");
    let mut world = World::new();
    STORY.lines().for_each(|line| drop(world.step(line)));
    world.verify();
    let mut written = std::fs::read_to_string(&file).unwrap_or_default();
    let have: BTreeMap<_, _> = written
        .lines()
        .map(|line| line.split_once(' ').unwrap())
        .collect();
    let mut missing = BTreeMap::new();
    for request in world.requests() {
        if !have.contains_key(name(&request)) {
            missing
                .entry(name(&request))
                .or_insert_with(|| hex(&request.encode()));
        }
    }
    if std::env::var_os("REGENT_UPDATE_GOLDEN").is_some() && !missing.is_empty() {
        for (name, hex) in &missing {
            writeln!(written, "{name} {hex}").unwrap();
        }
        std::fs::write(&file, &written).unwrap();
    } else {
        assert!(missing.is_empty(), "no golden line for {:?}", missing.keys());
    }
    let mut names = BTreeSet::new();
    for line in written.lines() {
        let (variant, hex) = line.split_once(' ').unwrap();
        let bytes = unhex(hex);
        let request =
            Request::decode(&bytes).unwrap_or_else(|e| panic!("{variant} is no longer read: {e:?}"));
        assert_eq!(
            name(&request),
            variant,
            "what was {variant} is read as something else"
        );
        assert_eq!(request.encode(), bytes, "{variant} is written otherwise");
        names.insert(variant);
    }
    assert_eq!(names.len(), VARIANTS, "only {names:?} have golden lines");
}

#[test]
fn results_survive_encoding() {
    let mut world = World::new();
    for line in STORY.lines() {
        world.step(line);
    }
    let mut current = BTreeSet::new();
    for applied in world.outcomes() {
        assert_eq!(&decode_applied(&encode_applied(applied)).unwrap(), applied);
        current.insert(encode_applied(applied));
    }
    for old in golden_examples("results.txt", &current) {
        assert_eq!(encode_applied(&decode_applied(&old).unwrap()), old);
    }
}

/// The story fills fields that the frozen data folders lack, such as those of keys and certificate orders.
#[test]
fn states_of_the_first_release_are_read() {
    let mut world = World::new();
    let mut current = BTreeSet::new();
    let lines: Vec<_> = STORY.lines().collect();
    for steps in lines.chunks(44) {
        for step in steps {
            world.step(step);
        }
        current.insert(bytes(&world.state));
    }
    for old in golden_examples("states.txt", &current) {
        decode(&old, old.len()).unwrap();
    }
}

/// Returns the examples in a golden file. An update creates a missing file from `current`.
fn golden_examples(name: &str, current: &BTreeSet<Vec<u8>>) -> Vec<Vec<u8>> {
    let file = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden")
        .join(name);
    if std::env::var_os("REGENT_UPDATE_GOLDEN").is_some() && !file.exists() {
        let text: String = current.iter().map(|example| hex(example) + "\n").collect();
        std::fs::write(&file, text).unwrap();
    }
    std::fs::read_to_string(file)
        .unwrap()
        .lines()
        .map(unhex)
        .collect()
}

#[test]
fn invalid_requests_are_rejected() {
    assert!(matches!(Request::decode(&[]), Err(CodecError::Truncated)));
    assert!(matches!(
        Request::decode(&[99, 0]),
        Err(CodecError::Version { found: 99 })
    ));
    let mut world = World::new();
    world.step("init");
    for request in world.requests() {
        let bytes = request.encode();
        assert!(
            Request::decode(&bytes[..bytes.len() - 1]).is_err(),
            "cut bytes were taken"
        );
        assert!(
            Request::decode(&[&bytes[..], &[0]].concat()).is_err(),
            "trailing bytes were taken"
        );
    }
}

fn decode(bytes: &[u8], piece: usize) -> Result<State, CodecError> {
    let mut decoder = StateDecoder::new();
    for chunk in bytes.chunks(piece) {
        decoder.push(chunk)?;
    }
    decoder.finish()
}

#[test]
fn incomplete_or_corrupt_snapshots_are_rejected() {
    let mut world = World::new();
    STORY.lines().for_each(|line| drop(world.step(line)));
    let bytes = bytes(&world.state);
    for piece in [1, 7, 1000, bytes.len()] {
        let copy = decode(&bytes, piece).unwrap();
        assert_eq!(copy.digest(), world.state.digest());
        assert_eq!(copy.content_digest(), world.state.content_digest());
    }
    // Decoding everything is slow, so only some positions are tested.
    for end in (0..bytes.len()).step_by(bytes.len() / 200 + 1) {
        assert!(
            decode(&bytes[..end], 4096).is_err(),
            "{end} of {} bytes were taken for the whole",
            bytes.len()
        );
    }
    assert!(
        decode(&[&bytes[..], &[0]].concat(), 4096).is_err(),
        "a trailing byte was taken"
    );
    // The header (revision, time, rolling digest) is protected by the snapshot file's own checksum, the rest by the
    // content digest.
    let header = 1 + 4 + u32::from_le_bytes(bytes[1..5].try_into().unwrap()) as usize;
    for at in (header..bytes.len()).step_by(bytes.len() / 300 + 1) {
        let mut flipped = bytes.clone();
        flipped[at] ^= 1;
        assert!(
            decode(&flipped, 4096).is_err(),
            "a flipped bit at {at} was not noticed"
        );
    }
}

#[test]
fn snapshot_chunks_have_bounded_size() {
    let mut world = World::new();
    world.step("init");
    world.step("agent dev");
    let large = format!("template large manifest={}", "x".repeat(60_000));
    for n in 0..20 {
        world.step(&large.replace("large", &format!("large{n}")));
    }
    let chunks: Vec<_> = world.state.encode_chunks().collect();
    assert!(chunks.len() > 4);
    assert!(
        chunks
            .iter()
            .all(|chunk| chunk.len() <= regent_state::MAX_CHUNK && !chunk.is_empty())
    );
    world.verify();
}
