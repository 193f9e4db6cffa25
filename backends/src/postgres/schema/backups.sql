-- Pawl's schema: read access for backups.
--
-- pg_dump fails for a login that cannot read every table of the database. So the first installation
-- grants that right to the database's owner, and to each role that has it directly on all other
-- tables. Rights of PUBLIC do not count, and PUBLIC gets none. Later runs of these files grant
-- nothing, so a grant that an administrator has revoked stays revoked.
DO $$
DECLARE
  v_role name;
BEGIN
  IF current_setting('pawl.is_first_installation', true) IS DISTINCT FROM 'true' THEN
    RETURN;
  END IF;

  FOR v_role IN
    WITH schemas AS (
      SELECT n.oid FROM pg_namespace n
      WHERE n.nspname !~ '^pg_' AND n.nspname <> 'information_schema'
        -- This also leaves out Pawl's other schemas, whose owners are other teams.
        AND NOT EXISTS (SELECT FROM pg_proc p WHERE p.pronamespace = n.oid AND p.proname = 'acquire_any')
    ), tables AS (
      -- The tables of an extension say nothing about who may read the application's data.
      SELECT c.oid, coalesce(c.relacl, acldefault('r', c.relowner)) AS acl FROM pg_class c
      WHERE c.relkind IN ('r', 'p') AND c.relnamespace IN (SELECT s.oid FROM schemas s)
        AND NOT EXISTS (SELECT FROM pg_depend d WHERE d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.deptype = 'e')
    ), future_tables AS (
      -- Each set of default privileges stands for a table, if its role can create one. Those for one
      -- schema add to that role's global ones.
      SELECT d.oid, d.defaclacl || coalesce(g.defaclacl, acldefault('r', d.defaclrole)) AS acl
      FROM pg_default_acl d
        LEFT JOIN pg_default_acl g ON (g.defaclrole, g.defaclnamespace, g.defaclobjtype) = (d.defaclrole, 0, 'r')
      WHERE d.defaclobjtype = 'r' AND (
        (d.defaclnamespace = 0 AND has_database_privilege(d.defaclrole, current_database(), 'CREATE'))
        OR EXISTS (SELECT FROM schemas s WHERE d.defaclnamespace IN (0, s.oid) AND has_schema_privilege(d.defaclrole, s.oid, 'CREATE')))
    ), others AS (
      SELECT t.* FROM tables t
      UNION ALL
      SELECT f.* FROM future_tables f WHERE NOT EXISTS (SELECT FROM tables)
    ), readers AS (
      SELECT a.grantee FROM others o, aclexplode(o.acl) a WHERE a.privilege_type = 'SELECT'
      GROUP BY a.grantee HAVING count(DISTINCT o.oid) = (SELECT count(*) FROM others)
      UNION
      SELECT d.datdba FROM pg_database d WHERE d.datname = current_database()
    )
    -- PUBLIC has no row in pg_roles.
    SELECT r.rolname FROM pg_roles r JOIN readers ON readers.grantee = r.oid
  LOOP
    EXECUTE format('GRANT USAGE ON SCHEMA "pawl" TO %I', v_role);
    EXECUTE format('GRANT SELECT ON "pawl".origin, "pawl".locks, "pawl".heartbeats, "pawl".sharers, "pawl".waiters, '
                   '"pawl".abandoned, "pawl".marks, "pawl".epochs, "pawl".canaries TO %I', v_role);
  END LOOP;
END
$$;
