---
argument_specs:
  main:
    short_description: Install the blockd package
    options:
      blockd_package_file:
        description: Path of the package on the controller. Its name must have the form blockd_VERSION_ARCHITECTURE.deb.
        type: path
        required: true
      blockd_package_share_file:
        description: Path of the package blockd-share on the controller. If it is set, all hosts but witnesses can serve shares.
        type: str
        default: ""
      blockd_package_debian_mirror:
        description: Mirror from which a host with Debian 13 gets the backport of nfs-ganesha, unless it has a source of backports.
        type: str
        default: http://deb.debian.org/debian
