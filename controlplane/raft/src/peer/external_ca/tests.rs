//! Tests of the import of an external CA.

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer};
use time::Duration;

use super::*;
use crate::peer::issuer_name::{ISSUER, replace_field};

struct TestCa {
    certificate: String,
    key: String,
    issuer: Issuer<'static, KeyPair>,
}

fn create(name: &str, parent: Option<&TestCa>, edit: fn(&mut CertificateParams)) -> TestCa {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    edit(&mut parameters);

    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
    let certificate = match parent {
        Some(parent) => parameters.signed_by(&key, &parent.issuer),
        None => parameters.self_signed(&key),
    };

    TestCa {
        certificate: certificate.unwrap().pem(),
        key: key.serialize_pem(),
        issuer: Issuer::new(parameters, key),
    }
}

fn import(signer: &TestCa, root: &TestCa) -> Result<Authority, ExternalCaError> {
    let files = ExternalCaFiles {
        certificate: &signer.certificate,
        key: &signer.key,
        roots: &root.certificate,
    };
    Authority::import(files, "shop.test")
}

#[test]
fn a_leaf_never_outlives_its_issuer() {
    let root = create("root", None, |_| {});
    let signer = create("mesh", Some(&root), |it| {
        it.not_after = OffsetDateTime::now_utc() + Duration::hours(5);
    });
    let authority = import(&signer, &root).unwrap();
    assert_eq!(authority.intermediates(), [authority.certificate().to_vec()]);

    let key = NodeKey::create().unwrap().public();
    let (leaf, until_ms) = authority.sign_names(("spiffe://shop.test/a", &[]), "a", &key).unwrap();

    let expiry = authority.chain_validity().unwrap().not_after;
    assert_eq!(Validity::of_certificate(&leaf).unwrap().not_after, expiry);
    assert_eq!(until_ms, expiry.unsigned_abs() * 1_000);
}

#[test]
fn a_root_signs_without_intermediates() {
    let root = create("root", None, |_| {});
    let authority = import(&root, &root).unwrap();

    assert!(authority.intermediates().is_empty());
    assert_eq!(authority.roots(), [authority.certificate().to_vec()]);
}

#[test]
fn the_subject_may_repeat_an_attribute() {
    const SUBJECT: usize = 5;
    const DC: &[u8] = b"\x31\x13\x30\x11\x06\x0a\x09\x92\x26\x89\x93\xf2\x2c\x64\x01\x19\x16\x03";
    let name = [&b"\x30\x2a"[..], DC, &b"com"[..], DC, &b"foo"[..]].concat();

    let root = create("root", None, |_| {});
    let mut der = read_certificates(&root.certificate, ROOTS_FILE).unwrap().remove(0);
    for position in [ISSUER, SUBJECT] {
        der = replace_field(&der, position, &name, root.issuer.key()).unwrap();
    }

    let chain = Chain {
        intermediates: Vec::new(),
        roots: vec![der.clone()],
        validity: Validity::of_certificate(&der).unwrap(),
    };
    check_signer(&x509_parser::parse_x509_certificate(&der).unwrap().1, &root.key).unwrap();
    let authority = Authority { certificate: der, key: root.key, chain: Some(Box::new(chain)) };
    authority.verify_trial_certificate("shop.test").unwrap();

    let key = NodeKey::create().unwrap().public();
    let (leaf, _) = authority.sign_names(("spiffe://shop.test/a", &[]), "a", &key).unwrap();
    let (_, leaf) = x509_parser::parse_x509_certificate(&leaf).unwrap();
    assert_eq!(leaf.issuer().to_string(), "DC=com, DC=foo");
}

#[test]
fn each_rejection_names_its_cause() {
    let root = create("root", None, |_| {});
    let error = |edit: fn(&mut CertificateParams)| {
        import(&create("mesh", Some(&root), edit), &root).unwrap_err()
    };

    assert_eq!(error(|it| it.is_ca = IsCa::ExplicitNoCa), ExternalCaError::NotCa);
    assert_eq!(
        error(|it| it.not_after = rcgen::date_time_ymd(2001, 1, 1)),
        ExternalCaError::Expired
    );
    assert_eq!(
        error(|it| it.not_before = rcgen::date_time_ymd(3001, 1, 1)),
        ExternalCaError::NotValidYet
    );

    let constrained = error(|it| {
        let mut name = rcgen::DistinguishedName::new();
        name.push(DnType::OrganizationName, "another department");
        let permitted_subtrees = vec![rcgen::GeneralSubtree::DirectoryName(name)];
        it.name_constraints =
            Some(rcgen::NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
    });
    assert_eq!(constrained, ExternalCaError::NameConstraints("shop.test".into()));

    let mut signer = create("mesh", Some(&root), |_| {});
    let stranger = create("stranger", None, |_| {});
    assert!(matches!(import(&signer, &stranger), Err(ExternalCaError::BrokenChain(_))));

    signer.key = stranger.key;
    assert_eq!(import(&signer, &root).unwrap_err(), ExternalCaError::KeyMismatch);

    signer.certificate.clear();
    assert_eq!(import(&signer, &root).unwrap_err(), ExternalCaError::Malformed("tls.crt"));
}

#[test]
fn a_dns_name_that_the_ca_excludes_gets_no_certificate() {
    let root = create("root", None, |_| {});
    let signer = create("mesh", Some(&root), |it| {
        let permitted_subtrees = vec![rcgen::GeneralSubtree::DnsName("corp.test".into())];
        it.name_constraints =
            Some(rcgen::NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
    });
    let authority = import(&signer, &root).unwrap();

    let key = NodeKey::create().unwrap().public();
    let sign =
        |name: &str| authority.sign_names(("spiffe://shop.test/a", &[name.into()]), "a", &key);
    assert!(sign("shop.corp.test").is_ok());
    assert_eq!(sign("shop.example.org"), Err(ExternalCaError::DnsConstraints.to_string()));
}
