//! Checks a server's certificate as libpq does. The verifier of rustls alone refuses certificates
//! that the Postgres manual tells people to make: self-signed ones, ones that have only a common
//! name, and ones of X.509 version 1.

use std::net::IpAddr;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{
    CertificateDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use webpki::RawPublicKeyEntity;
use x509_cert::Version;
use x509_cert::certificate::{CertificateInner, Raw};
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::{Decode, Encode};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, NameConstraints, SubjectAltName};

/// The default profile encodes some dates in another form than the issuer has signed.
pub(super) type Certificate = CertificateInner<Raw>;

#[derive(Debug)]
pub(super) struct Trust {
    pub(super) roots: Vec<CertificateDer<'static>>,
    pub(super) checks_name: bool,
}

#[derive(Debug)]
pub(super) struct Verifier {
    /// Without it, any server that has its certificate's key is accepted.
    trust: Option<Trust>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    pub(super) const fn new(trust: Option<Trust>, algorithms: WebPkiSupportedAlgorithms) -> Self {
        Self { trust, algorithms }
    }

    /// Checks that one of the authorities has issued the certificate.
    fn verify_issuer(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        authorities: &[&CertificateDer<'static>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let certificate = parse(own)?;
        let fields = certificate.tbs_certificate();
        if fields.version() == Version::V1 || fields.issuer() == fields.subject() {
            return match authorities.iter().any(|root| self.is_issued_by(&certificate, root)) {
                true => Ok(()),
                false => Err(CertificateError::UnknownIssuer.into()),
            };
        }
        let (own, mut store) = (ParsedCertificate::try_from(own)?, RootCertStore::empty());
        store.add_parsable_certificates(authorities.iter().map(|&root| root.clone()));
        let algorithms = self.algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&own, &store, intermediates, now, algorithms)
    }

    /// Whether a root has signed the certificate directly. Name constraints are not evaluated
    /// here, so a root that has any is refused.
    fn is_issued_by(&self, certificate: &Certificate, root: &CertificateDer<'_>) -> bool {
        let (Ok(root), Ok(signed)) = (parse(root), certificate.tbs_certificate().to_der()) else {
            return false;
        };
        !constrains_names(&root)
            && root.tbs_certificate().subject() == certificate.tbs_certificate().issuer()
            && verify(&root, self.algorithms.all, &signed, certificate.signature().raw_bytes())
                .is_ok()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(Trust { roots, checks_name }) = &self.trust else {
            return Ok(ServerCertVerified::assertion());
        };
        let certificate = parse(own)?;
        check_dates(&certificate, now)?;
        if !roots.iter().any(|root| root == own) {
            // rustls trusts a root whatever its dates and its purpose are.
            let is_valid = |root: &&CertificateDer<'_>| {
                parse(root).is_ok_and(|root| may_issue(&root) && check_dates(&root, now).is_ok())
            };
            let authorities: Vec<_> = roots.iter().filter(is_valid).collect();
            self.verify_issuer(own, intermediates, &authorities, now)?;
        }
        // rustls applies name constraints only to alternative names.
        let trusts_common_name = || {
            let mut issuers = roots.iter().chain(intermediates).filter_map(|it| parse(it).ok());
            !issuers.any(|issuer| constrains_names(&issuer))
        };
        if *checks_name && !is_for(&certificate, &host.to_str(), trusts_common_name) {
            return Err(CertificateError::NotValidForName.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let of_scheme = self.algorithms.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
        let algorithms = of_scheme.map_or(&[][..], |(_, algorithms)| algorithms);
        verify(&parse(certificate)?, algorithms, message, signed.signature())?;
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = public_key(&parse(certificate)?)?;
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn parse(certificate: &CertificateDer<'_>) -> Result<Certificate, CertificateError> {
    Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)
}

fn check_dates(certificate: &Certificate, now: UnixTime) -> Result<(), CertificateError> {
    let validity = certificate.tbs_certificate().validity();
    if now.as_secs() < validity.not_before.to_unix_duration().as_secs() {
        Err(CertificateError::NotValidYet)
    } else if now.as_secs() > validity.not_after.to_unix_duration().as_secs() {
        Err(CertificateError::Expired)
    } else {
        Ok(())
    }
}

fn may_issue(root: &Certificate) -> bool {
    match root.tbs_certificate().get_extension::<BasicConstraints>() {
        Ok(Some((_, constraints))) => constraints.ca,
        _ => root.tbs_certificate().version() == Version::V1,
    }
}

/// Whether a certificate can vouch for a server: it may issue others, or is self-signed.
pub(super) fn is_authority(certificate: &CertificateDer<'_>) -> bool {
    parse(certificate).is_ok_and(|it| {
        let fields = it.tbs_certificate();
        fields.issuer() == fields.subject() || (fields.version() != Version::V1 && may_issue(&it))
    })
}

fn constrains_names(issuer: &Certificate) -> bool {
    !matches!(issuer.tbs_certificate().get_extension::<NameConstraints>(), Ok(None))
}

fn public_key(of: &Certificate) -> Result<SubjectPublicKeyInfoDer<'static>, CertificateError> {
    let key = of.tbs_certificate().subject_public_key_info().to_der();
    key.map(Into::into).map_err(|_| CertificateError::BadEncoding)
}

/// Checks a signature that the owner of `signer` has made with any of the algorithms.
fn verify(
    signer: &Certificate,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> Result<(), CertificateError> {
    let key = public_key(signer)?;
    let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
    match algorithms.iter().any(|it| key.verify_signature(*it, message, signature).is_ok()) {
        true => Ok(()),
        false => Err(CertificateError::BadSignature),
    }
}

/// The common name counts only if the certificate has no alternative name of the host's type.
fn is_for(certificate: &Certificate, host: &str, trusts_common_name: impl Fn() -> bool) -> bool {
    let fields = certificate.tbs_certificate();
    let Ok(alternatives) = fields.get_extension::<SubjectAltName>() else { return false };
    let address = host.parse().ok().map(|address| match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    });
    let mut has_alternative = false;
    for name in alternatives.iter().flat_map(|(_, names)| &names.0) {
        let (is_match, is_of_type) = match name {
            GeneralName::DnsName(name) => (matches(name.as_str(), host), address.is_none()),
            GeneralName::IpAddress(bytes) => {
                (address.as_deref() == Some(bytes.as_bytes()), address.is_some())
            }
            _ => (false, false),
        };
        if is_match {
            return true;
        }
        has_alternative |= is_of_type;
    }
    let common = fields.subject().iter().find(|part| part.oid == COMMON_NAME);
    let common = common.and_then(|part| str::from_utf8(part.value.value()).ok());
    !has_alternative && common.is_some_and(|name| matches(name, host)) && trusts_common_name()
}

/// A leading `*.` stands for exactly one label of a name.
fn matches(pattern: &str, host: &str) -> bool {
    match (pattern.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((_, parent))) if host.parse::<IpAddr>().is_err() => {
            domain.eq_ignore_ascii_case(parent)
        }
        _ => pattern.eq_ignore_ascii_case(host),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_covers_one_label_of_a_name() {
        assert!(matches("*.Example.com", "db.example.com"));
        assert!(!matches("*.example.com", "a.db.example.com"));
        assert!(!matches("*.example.com", "example.com"));
        assert!(!matches("*.0.0.1", "127.0.0.1"));
    }
}
