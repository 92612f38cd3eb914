data "azurerm_client_config" "own" {}

resource "azurerm_user_assigned_identity" "node" {
  for_each            = toset(["voter", "host"])
  name                = "${var.name}-${each.key}"
  resource_group_name = local.group
  location            = var.region
}

locals {
  grants = {
    host_checkpoints  = ["host", "Storage Blob Data Contributor", azurerm_storage_container.checkpoints.id]
    host_setup        = ["host", "Storage Blob Data Reader", azurerm_storage_container.setup["hosts"].id]
    voter_checkpoints = ["voter", "Storage Blob Data Contributor", azurerm_storage_container.checkpoints.id]
    voter_setup       = ["voter", "Storage Blob Data Reader", azurerm_storage_account.setup.id]
    voter_machines    = ["voter", "Virtual Machine Contributor", azurerm_resource_group.own["hosts"].id]
    voter_subnet      = ["voter", "Virtual Machine Contributor", azurerm_subnet.own["hosts"].id] # to join it
    voter_identity    = ["voter", "Managed Identity Operator", azurerm_user_assigned_identity.node["host"].id]
  }
}

resource "azurerm_role_assignment" "node" {
  for_each             = local.grants
  principal_id         = azurerm_user_assigned_identity.node[each.value[0]].principal_id
  principal_type       = "ServicePrincipal"
  role_definition_name = each.value[1]
  scope                = each.value[2]
}

# Even an owner needs this to upload. It is on the group, so that it has time to spread while the account is made.
resource "azurerm_role_assignment" "terraform" {
  principal_id         = data.azurerm_client_config.own.object_id
  role_definition_name = "Storage Blob Data Contributor"
  scope                = azurerm_resource_group.own["cluster"].id
}
