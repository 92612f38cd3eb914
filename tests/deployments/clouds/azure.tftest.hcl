# The provider checks the form of each id.
mock_provider "azurerm" {
  mock_resource "azurerm_resource_group" {
    defaults = { id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/lab-cluster" }
  }
  mock_resource "azurerm_virtual_network" {
    defaults = { id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/lab-cluster/providers/Microsoft.Network/virtualNetworks/lab" }
  }
  mock_resource "azurerm_subnet" {
    defaults = { id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/lab-cluster/providers/Microsoft.Network/virtualNetworks/lab/subnets/any" }
  }
  mock_resource "azurerm_public_ip" {
    defaults = { id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/lab-cluster/providers/Microsoft.Network/publicIPAddresses/any" }
  }
  mock_resource "azurerm_nat_gateway" {
    defaults = { id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/lab-cluster/providers/Microsoft.Network/natGateways/any" }
  }
  mock_resource "azurerm_network_security_group" {
    defaults = { id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/lab-cluster/providers/Microsoft.Network/networkSecurityGroups/any" }
  }
  mock_resource "azurerm_network_interface" {
    defaults = { id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/lab-cluster/providers/Microsoft.Network/networkInterfaces/any" }
  }
  mock_resource "azurerm_storage_account" {
    defaults = { id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/lab-cluster/providers/Microsoft.Storage/storageAccounts/any" }
  }
  mock_resource "azurerm_storage_container" {
    defaults = { id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/lab-cluster/providers/Microsoft.Storage/storageAccounts/any/blobServices/default/containers/any" }
  }
  mock_data "azurerm_client_config" {
    defaults = { object_id = "00000000-0000-0000-0000-000000000009" }
  }
}

override_resource {
  target = azurerm_user_assigned_identity.node["voter"]
  values = {
    id           = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/lab-cluster/providers/Microsoft.ManagedIdentity/userAssignedIdentities/voter"
    client_id    = "client-of-voter"
    principal_id = "00000000-0000-0000-0000-000000000001"
  }
}

override_resource {
  target = azurerm_user_assigned_identity.node["host"]
  values = {
    id           = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/lab-cluster/providers/Microsoft.ManagedIdentity/userAssignedIdentities/host"
    client_id    = "client-of-host"
    principal_id = "00000000-0000-0000-0000-000000000002"
  }
}

override_resource {
  target = azurerm_resource_group.own["hosts"]
  values = { id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/lab-hosts" }
}

override_resource {
  target = azurerm_storage_container.setup["hosts"]
  values = { id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/lab-cluster/providers/Microsoft.Storage/storageAccounts/any/blobServices/default/containers/hosts" }
}

override_resource {
  target = azurerm_storage_container.checkpoints
  values = { id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/lab-cluster/providers/Microsoft.Storage/storageAccounts/any/blobServices/default/containers/checkpoints" }
}

run "apply" {}
