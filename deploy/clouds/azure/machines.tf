resource "azurerm_network_interface" "voter" {
  for_each            = module.cluster.voters
  name                = each.key
  resource_group_name = local.group
  location            = var.region
  ip_configuration {
    name                          = "private"
    subnet_id                     = azurerm_subnet.own["voters"].id
    private_ip_address_allocation = "Static"
    private_ip_address            = each.value.address
  }
}

resource "azurerm_linux_virtual_machine" "voter" {
  for_each              = module.cluster.voters
  name                  = each.key
  resource_group_name   = local.group
  location              = var.region
  zone                  = each.value.zone
  size                  = var.voters.machine
  network_interface_ids = [azurerm_network_interface.voter[each.key].id]
  custom_data           = base64encode(module.cluster.voter_scripts[each.key])
  admin_username        = "azureuser"
  admin_ssh_key {
    username   = "azureuser"
    public_key = var.ssh_public_key
  }
  identity {
    type         = "UserAssigned"
    identity_ids = [azurerm_user_assigned_identity.node["voter"].id]
  }
  os_disk {
    caching              = "None"
    storage_account_type = "Premium_LRS"
    disk_size_gb         = var.voters.disk_gb
  }
  source_image_reference {
    publisher = var.voters.image.publisher
    offer     = var.voters.image.offer
    sku       = var.voters.image.sku
    version   = var.voters.image.version
  }
  boot_diagnostics {}
  # A new image, script or key is for voters that are replaced one by one, with -replace.
  lifecycle {
    ignore_changes = [source_image_reference, custom_data, admin_ssh_key]
  }
  depends_on = [
    azurerm_role_assignment.node, azurerm_storage_blob.files, azurerm_storage_blob.texts,
    azurerm_nat_gateway_public_ip_association.own, azurerm_subnet_nat_gateway_association.own,
  ]
}

# The cluster starts and ends each host by name, not through a scale set's count. Azure has no templates
# of machines, so these are the bodies of the provider's requests.
locals {
  pool_machines = {
    for name, pool in var.pools : name => {
      location = var.region
      zones    = [pool.zone]
      identity = {
        type                   = "UserAssigned"
        userAssignedIdentities = { (azurerm_user_assigned_identity.node["host"].id) = {} }
      }
      properties = merge({ for key, value in local.spot : key => value if pool.spot }, {
        hardwareProfile    = { vmSize = pool.machine }
        diagnosticsProfile = { bootDiagnostics = { enabled = true } }
        storageProfile = {
          imageReference = pool.image
          osDisk = {
            createOption = "FromImage"
            deleteOption = "Delete"
            diskSizeGB   = pool.disk_gb
            managedDisk  = { storageAccountType = "Premium_LRS" }
          }
        }
        osProfile = {
          adminUsername = "azureuser"
          linuxConfiguration = {
            disablePasswordAuthentication = true
            ssh                           = { publicKeys = [{ path = "/home/azureuser/.ssh/authorized_keys", keyData = var.ssh_public_key }] }
          }
        }
        networkProfile = {
          networkApiVersion = "2020-11-01"
          networkInterfaceConfigurations = [{
            properties = {
              primary          = true
              deleteOption     = "Delete"
              ipConfigurations = [{ name = "private", properties = { subnet = { id = azurerm_subnet.own["hosts"].id } } }]
            }
          }]
        }
      })
    }
  }
  # Never evicted for its price.
  spot = { priority = "Spot", evictionPolicy = "Delete", billingProfile = { maxPrice = -1 } }
}
