resource "google_compute_instance" "voter" {
  for_each                  = module.cluster.voters
  name                      = each.key
  zone                      = each.value.zone
  machine_type              = var.voters.machine
  allow_stopping_for_update = true
  metadata = {
    enable-oslogin = "TRUE"
    startup-script = module.cluster.voter_scripts[each.key]
  }
  boot_disk {
    initialize_params {
      image = var.voters.image
      size  = var.voters.disk_gb
      type  = "pd-ssd"
    }
  }
  network_interface {
    subnetwork = google_compute_subnetwork.voters.id
    network_ip = each.value.address
  }
  service_account {
    email  = google_service_account.node["voter"].email
    scopes = ["cloud-platform"]
  }
  # A new image is for voters that are replaced one by one, with -replace.
  lifecycle {
    ignore_changes = [boot_disk[0].initialize_params]
  }
  depends_on = [google_compute_router_nat.own, google_storage_bucket_object.files, google_storage_bucket_object.texts]
}

# The cluster starts and ends each host by name. A managed instance group would restart those that are preempted.
resource "google_compute_instance_template" "pool" {
  for_each     = var.pools
  name_prefix  = "${substr("${var.name}-${each.key}", 0, 36)}-"
  machine_type = each.value.machine
  disk {
    boot         = true
    auto_delete  = true
    source_image = each.value.image
    disk_size_gb = each.value.disk_gb
    disk_type    = each.value.disk_type
  }
  network_interface {
    subnetwork = google_compute_subnetwork.hosts.id
  }
  service_account {
    email  = google_service_account.node["host"].email
    scopes = ["cloud-platform"]
  }
  scheduling {
    provisioning_model          = each.value.spot ? "SPOT" : "STANDARD"
    preemptible                 = each.value.spot
    instance_termination_action = each.value.spot ? "DELETE" : null
    automatic_restart           = false
    on_host_maintenance         = "TERMINATE"
  }
  dynamic "guest_accelerator" {
    for_each = each.value.gpus[*]
    content {
      type  = guest_accelerator.value.type
      count = guest_accelerator.value.count
    }
  }
  lifecycle {
    create_before_destroy = true
  }
}
