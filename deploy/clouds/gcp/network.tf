# No machine has a public address. Packages come through Cloud NAT, and the buckets are reached without it.

resource "google_compute_network" "own" {
  name                    = var.name
  auto_create_subnetworks = false
}

resource "google_compute_subnetwork" "voters" {
  name                     = "${var.name}-voters"
  network                  = google_compute_network.own.id
  ip_cidr_range            = cidrsubnet(var.network, 3, 0)
  private_ip_google_access = true
}

# Apart from the voters, so that no host takes the address of one that is being replaced.
resource "google_compute_subnetwork" "hosts" {
  name                     = "${var.name}-hosts"
  network                  = google_compute_network.own.id
  ip_cidr_range            = cidrsubnet(var.network, 1, 1)
  private_ip_google_access = true
}

resource "google_compute_router" "own" {
  name    = var.name
  network = google_compute_network.own.id
}

resource "google_compute_router_nat" "own" {
  name                                = var.name
  router                              = google_compute_router.own.name
  nat_ip_allocate_option              = "AUTO_ONLY"
  source_subnetwork_ip_ranges_to_nat  = "ALL_SUBNETWORKS_ALL_IP_RANGES"
  enable_dynamic_port_allocation      = true
  enable_endpoint_independent_mapping = false
}

locals {
  accounts = [for account in google_service_account.node : account.email]
  # From here come the tunnels of Identity-Aware Proxy, for those whom IAM allows one.
  tunnels = "35.235.240.0/20"
}

resource "google_compute_firewall" "nodes" {
  name                    = "${var.name}-nodes"
  description             = "Peer links, and ranks on any port"
  network                 = google_compute_network.own.id
  source_service_accounts = local.accounts
  target_service_accounts = local.accounts
  allow {
    protocol = "all"
  }
}

resource "google_compute_firewall" "api" {
  name                    = "${var.name}-api"
  network                 = google_compute_network.own.id
  source_ranges           = concat([var.network, local.tunnels], var.client_networks)
  target_service_accounts = [google_service_account.node["voter"].email]
  allow {
    protocol = "tcp"
    ports    = ["8101"]
  }
}

resource "google_compute_firewall" "ssh" {
  name                    = "${var.name}-ssh"
  network                 = google_compute_network.own.id
  source_ranges           = [local.tunnels]
  target_service_accounts = local.accounts
  allow {
    protocol = "tcp"
    ports    = ["22"]
  }
}
