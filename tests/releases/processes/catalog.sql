-- One line for each fact about the schema `handover`.
with relations as (select * from pg_class where relnamespace = 'handover'::regnamespace)
select concat_ws(' ', 'relation', relname, relkind, relpersistence, relreplident, relrowsecurity, reloptions, pg_get_viewdef(oid))
from relations
union all
select concat_ws(' ', 'grant', privilege_type, relname, grantee::regrole)
from relations, aclexplode(relacl) where grantee <> relowner
union all
select concat_ws(' ', 'column', relname, attnum, attname, format_type(atttypid, atttypmod), attcollation::regcollation,
    attnotnull, attidentity, attgenerated, attstorage, attoptions, pg_get_expr(adbin, adrelid))
from relations r join pg_attribute on attrelid = r.oid left join pg_attrdef on (adrelid, adnum) = (attrelid, attnum)
where attnum > 0 and relkind <> 'i'
union all
select pg_get_indexdef(oid) from relations where relkind = 'i'
union all
select concat_ws(' ', 'constraint', relname, conname, pg_get_constraintdef(c.oid))
from relations r join pg_constraint c on conrelid = r.oid
union all
select concat_ws(' ', 'sequence', relname, seqtypid::regtype, seqstart, seqincrement, seqmin, seqmax, seqcache, seqcycle)
from relations join pg_sequence on seqrelid = oid
union all
select pg_get_triggerdef(t.oid) from relations r join pg_trigger t on tgrelid = r.oid where not tgisinternal
union all
select concat_ws(' ', 'type', typname, typtype) from pg_type where typnamespace = 'handover'::regnamespace
union all
select concat(pg_get_functiondef(oid), proacl) from pg_proc where pronamespace = 'handover'::regnamespace
union all
select concat_ws(' ', 'version', version, 'oldest', oldest) from handover.meta
