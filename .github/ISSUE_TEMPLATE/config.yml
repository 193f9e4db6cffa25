blank_issues_enabled: true
contact_links:
  - name: Vulnerability
    url: https://github.com/pawl-dev/pawl/security/advisories/new
    about: Report vulnerabilities privately. This includes two simultaneous holders of an exclusive lock on a backend of class Safe.
  - name: Troubleshooting
    url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md
    about: What to do about each condition, error and alert.
