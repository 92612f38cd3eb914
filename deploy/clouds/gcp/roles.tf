resource "google_service_account" "node" {
  for_each     = toset(["voter", "host"])
  account_id   = "${var.name}-${each.key}"
  display_name = "DistroML ${var.name}: ${each.key}s"
}

locals {
  voter = google_service_account.node["voter"].member
  role  = replace("${var.name}-${module.cluster.suffix}", "-", "_")
}

resource "google_storage_bucket_iam_member" "checkpoints" {
  for_each = google_service_account.node
  bucket   = google_storage_bucket.checkpoints.name
  role     = "roles/storage.objectUser"
  member   = each.value.member
}

# gcsfs also reads the bucket's own metadata.
resource "google_storage_bucket_iam_member" "checkpoints_bucket" {
  for_each = google_service_account.node
  bucket   = google_storage_bucket.checkpoints.name
  role     = "roles/storage.legacyBucketReader"
  member   = each.value.member
}

# A binding, because it takes this role from the project's viewers, who have it on every new bucket.
resource "google_storage_bucket_iam_binding" "setup" {
  bucket  = google_storage_bucket.setup.name
  role    = "roles/storage.legacyObjectReader"
  members = [local.voter]
}

resource "google_storage_bucket_iam_member" "setup" {
  bucket = google_storage_bucket.setup.name
  role   = "roles/storage.objectViewer"
  member = google_service_account.node["host"].member
  condition {
    title      = "hosts"
    expression = "resource.name.startsWith('projects/_/buckets/${google_storage_bucket.setup.name}/objects/hosts/')"
  }
}

resource "google_project_iam_custom_role" "see" {
  role_id = "${local.role}_see"
  title   = "DistroML ${var.name}: see hosts"
  permissions = [
    "compute.images.useReadOnly",
    "compute.instanceTemplates.get",
    "compute.instanceTemplates.useReadOnly",
    "compute.instances.list",
    "compute.zoneOperations.get",
  ]
}

resource "google_project_iam_member" "see" {
  project = var.project
  role    = google_project_iam_custom_role.see.name
  member  = local.voter
}

resource "google_project_iam_custom_role" "change" {
  role_id = "${local.role}_change"
  title   = "DistroML ${var.name}: start and end hosts"
  permissions = [
    "compute.disks.create",
    "compute.disks.setLabels",
    "compute.instances.create",
    "compute.instances.delete",
    "compute.instances.setLabels",
    "compute.instances.setMetadata",
    "compute.instances.setServiceAccount",
  ]
}

resource "google_project_iam_member" "change" {
  project = var.project
  role    = google_project_iam_custom_role.change.name
  member  = local.voter
  condition {
    title = "hosts of ${var.name}"
    expression = join(" || ", [
      for kind in ["instances", "disks"] : "resource.name.extract('/${kind}/{name}').startsWith('${var.name}-host-')"
    ])
  }
}

resource "google_compute_subnetwork_iam_member" "hosts" {
  subnetwork = google_compute_subnetwork.hosts.name
  role       = "roles/compute.networkUser"
  member     = local.voter
}

resource "google_service_account_iam_member" "hosts" {
  service_account_id = google_service_account.node["host"].name
  role               = "roles/iam.serviceAccountUser"
  member             = local.voter
}
