locals {
  account = "${substr(replace(var.name, "-", ""), 0, 11)}${module.cluster.suffix}"
}

resource "azurerm_resource_group" "checkpoints" {
  name     = "${var.name}-checkpoints"
  location = var.region
  tags     = { distroml-cluster = var.name }
}

resource "azurerm_storage_account" "checkpoints" {
  name                            = "${local.account}ckpt"
  resource_group_name             = azurerm_resource_group.checkpoints.name
  location                        = var.region
  account_tier                    = "Standard"
  account_replication_type        = "ZRS"
  shared_access_key_enabled       = false
  allow_nested_items_to_be_public = false
}

resource "azurerm_storage_container" "checkpoints" {
  name               = "checkpoints"
  storage_account_id = azurerm_storage_account.checkpoints.id
  # Unlike other clouds, Azure deletes a container that is not empty.
  lifecycle {
    prevent_destroy = true
  }
}

# Nothing is deleted: only the cluster knows which checkpoints are committed, and an old one may be a job's last.
# Azure drops abandoned uploads by itself, after a week.
resource "azurerm_storage_management_policy" "checkpoints" {
  storage_account_id = azurerm_storage_account.checkpoints.id
  rule {
    name    = "cheaperWhenOld"
    enabled = true
    filters {
      blob_types = ["blockBlob"]
    }
    actions {
      base_blob {
        tier_to_cool_after_days_since_modification_greater_than = 30
      }
    }
  }
}

resource "azurerm_storage_account" "setup" {
  name                            = "${local.account}setup"
  resource_group_name             = local.group
  location                        = var.region
  account_tier                    = "Standard"
  account_replication_type        = "ZRS"
  shared_access_key_enabled       = false
  allow_nested_items_to_be_public = false
}

# The first part of a key is its container.
resource "azurerm_storage_container" "setup" {
  for_each           = toset(["hosts", "voters"])
  name               = each.key
  storage_account_id = azurerm_storage_account.setup.id
}

resource "azurerm_storage_blob" "files" {
  for_each               = module.cluster.files
  storage_account_name   = azurerm_storage_account.setup.name
  storage_container_name = azurerm_storage_container.setup["hosts"].name
  name                   = trimprefix(each.key, "hosts/")
  type                   = "Block"
  source                 = each.value
  content_md5            = filemd5(each.value)
  depends_on             = [azurerm_role_assignment.terraform]
}

resource "azurerm_storage_blob" "texts" {
  for_each               = module.cluster.texts
  storage_account_name   = azurerm_storage_account.setup.name
  storage_container_name = azurerm_storage_container.setup[split("/", each.key)[0]].name
  name                   = regex("/(.*)", each.key)[0]
  type                   = "Block"
  source_content         = each.value
  depends_on             = [azurerm_role_assignment.terraform]
}

resource "azurerm_storage_blob" "pools" {
  storage_account_name   = azurerm_storage_account.setup.name
  storage_container_name = azurerm_storage_container.setup["voters"].name
  name                   = "pools.json"
  type                   = "Block"
  source_content = jsonencode({
    for name, pool in module.cluster.pools : name => merge(pool, { machine = local.pool_machines[name] })
  })
  depends_on = [azurerm_role_assignment.terraform]
}
