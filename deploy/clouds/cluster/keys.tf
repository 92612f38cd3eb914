resource "random_bytes" "cluster_key" {
  length = 32
}

resource "random_bytes" "admin_token" {
  length = 24
}

locals {
  # The form of distroml/security/tokens.py.
  admin_token = "dml_${substr(sha256(random_bytes.admin_token.hex), 0, 16)}_${random_bytes.admin_token.hex}"
}

resource "tls_private_key" "ca" {
  algorithm   = "ECDSA"
  ecdsa_curve = "P256"
}

resource "tls_self_signed_cert" "ca" {
  private_key_pem       = tls_private_key.ca.private_key_pem
  is_ca_certificate     = true
  set_subject_key_id    = true
  allowed_uses          = ["cert_signing", "crl_signing"]
  validity_period_hours = 3650 * 24
  subject {
    common_name = "DistroML ${var.name} CA"
  }
}

resource "tls_private_key" "api" {
  algorithm   = "ECDSA"
  ecdsa_curve = "P256"
}

resource "tls_cert_request" "api" {
  private_key_pem = tls_private_key.api.private_key_pem
  # localhost is for tunnels.
  dns_names    = concat(["localhost"], var.api_names)
  ip_addresses = concat(["127.0.0.1"], [for voter in local.voters : voter.address])
  subject {
    common_name = var.name
  }
}

resource "tls_locally_signed_cert" "api" {
  cert_request_pem      = tls_cert_request.api.cert_request_pem
  ca_private_key_pem    = tls_private_key.ca.private_key_pem
  ca_cert_pem           = tls_self_signed_cert.ca.cert_pem
  set_subject_key_id    = true
  allowed_uses          = ["digital_signature", "server_auth"]
  validity_period_hours = 825 * 24
  early_renewal_hours   = 90 * 24
}
